package filesync

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"

	"github.com/syncthing/syncthing/lib/protocol"
	"google.golang.org/protobuf/encoding/protowire"
)

// The numbers of protobuf fields in the Block Exchange Protocol.
const (
	typeOfHeader    = 1
	foldersOfConfig = 1
	devicesOfFolder = 16
)

var errBadFrame = errors.New("the peer sent a message that file-sync never sends")

// frameReader refuses compressed messages, and a ClusterConfig with devices. No node sends them,
// and Syncthing's decoder panics on malformed ones, in a goroutine that we cannot guard.
//
// A frame is the header's length in 2 bytes, the header, the message's length in 4 bytes, and the
// message. The header of a ClusterConfig is empty. Any other header has only the type.
type frameReader struct {
	from    io.Reader
	checked bytes.Buffer     // the beginning of the current frame
	rest    io.LimitedReader // its remainder, which passes without a copy
}

func (r *frameReader) Read(p []byte) (int, error) {
	if r.checked.Len() == 0 && r.rest.N == 0 {
		if err := r.nextFrame(); err != nil {
			r.checked.Reset()
			return 0, err
		}
	}
	if r.checked.Len() > 0 {
		return r.checked.Read(p)
	}
	return r.rest.Read(p)
}

func (r *frameReader) nextFrame() error {
	var head [8]byte
	if _, err := io.ReadFull(r.from, head[:6]); err != nil {
		return err
	}
	switch headerSize := binary.BigEndian.Uint16(head[:]); {
	case headerSize == 0:
		r.checked.Write(head[:6])
		return r.readClusterConfig(int64(binary.BigEndian.Uint32(head[2:])))
	case headerSize != 2 || head[2] != typeOfHeader<<3 || head[3] == 0:
		return errBadFrame
	}
	if _, err := io.ReadFull(r.from, head[6:]); err != nil {
		return err
	}
	r.checked.Write(head[:])
	r.rest = io.LimitedReader{R: r.from, N: int64(binary.BigEndian.Uint32(head[4:]))}
	return nil
}

func (r *frameReader) readClusterConfig(size int64) error {
	if size > protocol.MaxMessageLen {
		return errBadFrame
	}
	start := r.checked.Len()
	if _, err := io.CopyN(&r.checked, r.from, size); err != nil {
		return err
	}
	if !lacksField(r.checked.Bytes()[start:], foldersOfConfig, devicesOfFolder) {
		return errBadFrame
	}
	return nil
}

// lacksField reports whether a protobuf message is well-formed, and has no nested message at a path
// of field numbers.
func lacksField(message []byte, field protowire.Number, below ...protowire.Number) bool {
	for len(message) > 0 {
		number, kind, size := protowire.ConsumeField(message)
		if size < 0 {
			return false
		}
		if number == field && kind == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(message)
			nested, _ := protowire.ConsumeBytes(message[tagSize:])
			if len(below) == 0 || !lacksField(nested, below[0], below[1:]...) {
				return false
			}
		}
		message = message[size:]
	}
	return true
}
