// Package chaos injects faults into a real cluster while clients read and write, and then checks
// what the clients saw. A seed determines the faults and their order. After each round of faults
// everything is healed. The cluster must then recover in bounded time, and the history must be
// linearizable.
package chaos
