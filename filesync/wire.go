package filesync

import (
	"crypto/sha256"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

// encodeName percent-encodes a name. The protocol wants normalized UTF-8, but the application must
// find a file under exactly the bytes that it chose.
func encodeName(name string) string {
	text, _ := cluster.FilePath(name).MarshalText()
	return string(text)
}

func decodeName(text string) (string, error) {
	var decoded cluster.FilePath
	err := decoded.UnmarshalText([]byte(text))
	name := string(decoded)
	if err != nil || name == "." || !filepath.IsLocal(name) || path.Clean(name) != name {
		return "", fmt.Errorf("invalid file name %q", text)
	}
	return name, nil
}

func joinHashes(blocks []protocol.BlockInfo) string {
	var hashes strings.Builder
	for _, block := range blocks {
		hashes.Write(block.Hash)
	}
	return hashes.String()
}

// blocksOf returns the blocks of a file. Their size follows from the size of the file.
func blocksOf(c replica.Content) (blocks []protocol.BlockInfo) {
	size := int64(protocol.BlockSize(c.Size))
	for hash := range slices.Chunk([]byte(c.Data), sha256.Size) {
		offset := int64(len(blocks)) * size
		blocks = append(blocks, protocol.BlockInfo{Hash: hash, Offset: offset, Size: int(min(size, c.Size-offset))})
	}
	return blocks
}

// toWire uses the flag "invalid" for the two states that a peer must not take. It sends Since
// as the sequence number, which has no other use here.
func toWire(e *replica.Entry) protocol.FileInfo {
	f := protocol.FileInfo{
		Name: encodeName(e.Name), Version: e.Version, Sequence: e.Since,
		Deleted:    e.State == replica.Deleted || e.State == replica.Removing,
		RawInvalid: e.State == replica.Absent || e.State == replica.Removing,
	}
	if e.State != replica.Present {
		return f
	}
	f.Permissions = e.Mode
	if o := e.Owner; o != nil {
		f.Platform.Unix = &protocol.UnixData{OwnerName: o.User, GroupName: o.Group, UID: o.UID, GID: o.GID}
	}
	switch e.Kind {
	case replica.File:
		modified := time.Unix(0, e.ModTime)
		f.Size, f.Blocks, f.ModifiedS, f.ModifiedNs = e.Size, blocksOf(e.Content), modified.Unix(), int32(modified.Nanosecond())
	case replica.Dir:
		f.Type = protocol.FileInfoTypeDirectory
	case replica.Symlink:
		f.Type, f.SymlinkTarget = protocol.FileInfoTypeSymlink, []byte(e.Data)
	}
	return f
}

func fromWire(f protocol.FileInfo, owners ownerPool) (*replica.Entry, error) {
	name, err := decodeName(f.Name)
	switch {
	case err != nil:
		return nil, err
	case f.Deleted && f.RawInvalid:
		return &replica.Entry{Name: name, State: replica.Removing, Version: f.Version}, nil
	case f.Deleted:
		return &replica.Entry{Name: name, State: replica.Deleted, Version: f.Version, Since: f.Sequence}, nil
	case f.RawInvalid:
		return &replica.Entry{Name: name}, nil
	}
	e := &replica.Entry{Name: name, State: replica.Present, Version: f.Version, Since: f.Sequence, Content: replica.Content{Mode: f.Permissions}}
	if o := f.Platform.Unix; o != nil {
		e.Owner = owners.share(&cluster.FileOwner{User: o.OwnerName, Group: o.GroupName, UID: o.UID, GID: o.GID})
	}
	switch {
	case f.IsDirectory():
		e.Kind = replica.Dir
	case f.IsSymlink():
		e.Kind, e.Data = replica.Symlink, string(f.SymlinkTarget)
	default:
		e.Size, e.ModTime, e.Data = f.Size, f.ModTime().UnixNano(), joinHashes(f.Blocks)
		if blocks := 1 + (f.Size-1)/int64(protocol.BlockSize(f.Size)); f.Size < 0 || int64(len(e.Data)) != blocks*sha256.Size {
			return nil, fmt.Errorf("the blocks of %q do not match its size", name)
		}
	}
	return e, nil
}
