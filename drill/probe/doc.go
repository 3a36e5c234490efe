// Package probe measures what the clients of a cluster see. A Writer inserts rows one at a time
// into whichever node accepts writes, and records which were acknowledged and when. Verify then
// checks that every node has those rows.
package probe
