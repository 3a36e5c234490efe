package filesync

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/bbolt"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// An index and a term describe one disk. When another disk replaces that, they are set aside. If it
// comes back, it continues with them, as if the node had been off meanwhile. Otherwise it would
// pass for an old copy, and its last changes would be reverted.

// disk is what this node knew about a folder when something else took its place.
type disk struct {
	Generation generation `json:"generation"`
	Terms      termsState `json:"terms"`
	Replaced   time.Time  `json:"replaced"`
	TermClosed bool       `json:"term_closed,omitempty"` // the node was a standby by then
}

// hasMarker reports whether a marker is that of the disk itself, and not that of a copy.
func (d disk) hasMarker(found generation, file markerFile) bool {
	return d.Generation.ID != 0 && originOf(d.Generation, found, d.Terms.hasMarker(file)) == sameFolder
}

// The bucket disksKey has a bucket for each marker ID, with the disk under diskKey and its entries.
var disksKey, diskKey = []byte("disks"), []byte("disk")

func (g generation) key() []byte { return fmt.Appendf(nil, "%016x", g.ID) }

// switchDisk sets the index aside if the folder was replaced. If the folder is a former disk, it
// takes that disk's index and term back.
func (s *session) switchDisk(found generation) error {
	indexed, indexErr := s.index.generation()
	former, err := s.index.formerDisk(found)
	if err = errors.Join(indexErr, err); err != nil || indexed.ID == 0 {
		return err
	}
	closed := s.terms.phase(s.engine.opts.Term()) == termClosed
	current, file := disk{indexed, s.terms.get(), time.Now(), closed}, s.markerFile()
	switch {
	case former.hasMarker(found, file): // also if the scan of its replacement was interrupted
		return s.takeBack(former, current)
	case current.hasMarker(found, file):
		return nil
	}
	return s.index.setAside(current)
}

// takeBack continues with the state of a former disk. The next session repeats it after a crash.
func (s *session) takeBack(former, current disk) error {
	if err := s.index.setAside(current); err != nil {
		return err
	}
	state := former.Terms
	state.Back = true
	if former.TermClosed { // the disk has missed the later terms, so it must not reopen one
		state.Closed = current.Terms.Closed
	}
	if err := s.terms.set(state); err != nil {
		return err
	}
	if err := s.index.takeBack(former); err != nil {
		return err
	}
	return s.loadIndex()
}

// loadIndex makes the replica equal to the index.
func (s *session) loadIndex() error {
	entries, err := s.index.load()
	if err != nil {
		return err
	}
	indexed := make(map[string]bool, len(entries))
	for _, e := range entries {
		indexed[e.Name] = true
	}
	s.with(func(r *replica.Replica) {
		for e := range r.All() {
			if !indexed[e.Name] {
				entries = append(entries, &replica.Entry{Name: e.Name})
			}
		}
	})
	s.put(entries)
	return nil
}

// formerDisk returns the disk that was set aside with the ID of a marker, or zero.
func (x *index) formerDisk(marker generation) (d disk, err error) {
	err = x.db.View(func(tx *bbolt.Tx) error {
		if all := tx.Bucket(disksKey); all != nil && all.Bucket(marker.key()) != nil {
			return json.Unmarshal(all.Bucket(marker.key()).Get(diskKey), &d)
		}
		return nil
	})
	if err != nil {
		return d, damaged(x.db.Path(), err)
	}
	return d, nil
}

// setAside stores a copy of the entries. An earlier copy for the same disk stays, because an
// interrupted scan may have changed the entries since.
func (x *index) setAside(d disk) error {
	return x.update(func(tx *bbolt.Tx) error {
		all, err := tx.CreateBucketIfNotExists(disksKey)
		if err != nil || all.Bucket(d.Generation.key()) != nil {
			return err
		}
		aside, err := all.CreateBucket(d.Generation.key())
		if err != nil {
			return err
		}
		entries, err := aside.CreateBucket(bucket)
		if err != nil {
			return err
		}
		value, err := json.Marshal(d)
		return errors.Join(err, aside.Put(diskKey, value), tx.Bucket(bucket).ForEach(entries.Put))
	})
}

// takeBack replaces the entries and the generation with those that were set aside.
func (x *index) takeBack(d disk) error {
	return x.update(func(tx *bbolt.Tx) error {
		if err := tx.DeleteBucket(bucket); err != nil {
			return err
		}
		entries, err := tx.CreateBucket(bucket)
		if err != nil {
			return err
		}
		all, key := tx.Bucket(disksKey), d.Generation.key()
		return errors.Join(all.Bucket(key).Bucket(bucket).ForEach(entries.Put), all.DeleteBucket(key), saveGeneration(tx, d.Generation))
	})
}

// pruneDisks forgets the disks that were replaced before a time. It writes only if there are any.
func (x *index) pruneDisks(before time.Time) error {
	var old []generation
	err := x.db.View(func(tx *bbolt.Tx) error {
		all := tx.Bucket(disksKey)
		if all == nil {
			return nil
		}
		return all.ForEachBucket(func(key []byte) error {
			var d disk
			err := json.Unmarshal(all.Bucket(key).Get(diskKey), &d)
			if d.Replaced.Before(before) {
				old = append(old, d.Generation)
			}
			return err
		})
	})
	for i := 0; err == nil && i < len(old); i++ {
		err = x.update(func(tx *bbolt.Tx) error { return tx.Bucket(disksKey).DeleteBucket(old[i].key()) })
	}
	return err
}
