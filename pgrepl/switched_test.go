package pgrepl

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"testing"

	"github.com/understudy-ha/understudy/cluster/backups"
)

func TestAfterSwitch(t *testing.T) {
	const size = 2 * walPageSize
	order, s := binary.NativeEndian, backups.Segment{Timeline: 2, Start: 5 * size, Size: size}
	record := make([]byte, recordHeaderSize)
	order.PutUint32(record, recordHeaderSize)
	record[16] = 0x40
	order.PutUint32(record[20:], crc32.Checksum(record[:20], crc32.MakeTable(crc32.Castagnoli)))
	for name, c := range map[string]struct{ at, damaged, rest int }{
		"inside a page":        {at: 800, rest: size - 824},
		"at the end of a page": {at: walPageSize - 24, rest: walPageSize},
		"across two pages":     {at: walPageSize - 8, rest: walPageSize - shortPageHeader - 16},
		"a wrong checksum":     {at: 800, damaged: 820},
		"another address":      {at: 800, damaged: pageAddressAt},
	} {
		data := bytes.Repeat([]byte{1}, size)
		clear(data[:c.at])
		order.PutUint64(data[pageAddressAt:], uint64(s.Start))
		order.PutUint32(data[longPageHeader:], uint32(c.at-longPageHeader))
		copy(data[longPageHeader+recordHeaderSize:], record) // as data of the first record
		n := copy(data[c.at:walPageSize], record)
		copy(data[walPageSize+shortPageHeader:], record[n:])
		data[c.damaged]++
		if got := len(afterSwitch(data, s)); got != c.rest {
			t.Errorf("%s: %d bytes follow the switch, want %d", name, got, c.rest)
		}
	}
}
