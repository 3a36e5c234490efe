package restore

import (
	"archive/zip"
	"cmp"
	"compress/flate"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
)

// A snapshot is a zip file with these entries. It holds no certificate, token or member. The
// database is SQL, so a snapshot also moves it to a later PostgreSQL or another processor.
const (
	entryManifest = "manifest.json"
	entryDatabase = "database.sql"
	entryFiles    = "files" // followed by each file's path, percent-encoded

	snapshotFormat = 1
)

// Manifest describes a snapshot.
type Manifest struct {
	Format     int                   `json:"format"`
	Created    time.Time             `json:"created"`
	Understudy string                `json:"understudy"` // its version
	Postgres   int                   `json:"postgres"`   // its major version
	Locale     pgrepl.Locale         `json:"locale"`
	Files      []cluster.FileVersion `json:"files"`
	Ignored    backups.Ignored       `json:"ignored,omitempty"`
	SHA256     map[string]string     `json:"sha256"` // of every other entry
}

func entryOf(f cluster.FileVersion) string {
	name, _ := f.Path.MarshalText() // never fails
	return entryFiles + string(name)
}

// snapshotWriter adds entries to a zip file, and their checksums to the manifest.
type snapshotWriter struct {
	*zip.Writer
	Manifest
}

func (w *snapshotWriter) add(name string, write func(io.Writer) error) error {
	entry, err := w.CreateHeader(&zip.FileHeader{Name: name, Method: zip.Deflate, Modified: w.Created})
	if err != nil {
		return err
	}
	hash := sha256.New()
	err = write(io.MultiWriter(entry, hash))
	w.SHA256[name] = hex.EncodeToString(hash.Sum(nil))
	return err
}

// CreateSnapshot writes the database and then the files, so that it has the files of all rows
// unless the application deletes or renames them meanwhile. The file appears only when it is
// complete.
func (h *Host) CreateSnapshot(ctx context.Context, file string) (Manifest, error) {
	epoch, err := h.activeEpoch(ctx)
	if err != nil {
		return Manifest{}, err
	}
	if err := h.checkSnapshotPaths(file); err != nil {
		return Manifest{}, err
	}
	pg, err := h.postgres()
	if err != nil {
		return Manifest{}, err
	}
	defer pg.Close()
	out, err := os.CreateTemp(filepath.Dir(file), filepath.Base(file)+".part-")
	if err != nil {
		return Manifest{}, err
	}
	defer os.Remove(out.Name())
	defer out.Close()
	w := &snapshotWriter{zip.NewWriter(h.leavingRoom(out)), Manifest{Format: snapshotFormat, Created: time.Now(), Understudy: node.Version, SHA256: map[string]string{}}}
	w.RegisterCompressor(zip.Deflate, fastDeflate())
	if w.Postgres, err = pg.Setup.Major(ctx); err != nil {
		return Manifest{}, err
	}
	for _, s := range []step{
		{"dump the database", func(ctx context.Context) error {
			return w.add(entryDatabase, func(to io.Writer) (err error) {
				w.Locale, err = pg.Setup.Dump(ctx, &counter{Writer: to, show: h.Show.Tick})
				return err
			})
		}},
		{"copy the files", func(ctx context.Context) error { return h.addFiles(ctx, w) }},
	} {
		if err := h.runStep(ctx, s); err != nil {
			return Manifest{}, err
		}
	}
	if now, err := h.activeEpoch(ctx); err != nil || now != epoch {
		return Manifest{}, cmp.Or(err, errors.New("a failover has interrupted the snapshot; repeat the command"))
	}
	if err := w.add(entryManifest, func(to io.Writer) error { return json.NewEncoder(to).Encode(w.Manifest) }); err != nil {
		return Manifest{}, err
	}
	if err := errors.Join(w.Close(), out.Sync()); err != nil {
		return Manifest{}, err
	}
	return w.Manifest, os.Rename(out.Name(), file)
}

// checkSnapshotPaths fails if the file exists, or is in a directory that a snapshot copies. It also
// fails if a link would keep files out of the snapshot.
func (h *Host) checkSnapshotPaths(file string) error {
	if exists(file) {
		return fmt.Errorf("%s exists; choose another name", file)
	}
	roots, err := backup.RootsOf(h.Host)
	if err = cmp.Or(err, roots.CheckNoLinks()); err != nil {
		return err
	}
	dir, err := filepath.Abs(filepath.Dir(file))
	if err == nil {
		dir, err = filepath.EvalSymlinks(dir)
	}
	if err == nil && roots.Covers(h.Layout.FilePath(dir), true) {
		return fmt.Errorf("%s is replicated, so a snapshot there would contain itself; choose another directory, such as /var/tmp", dir)
	}
	return err
}

// activeEpoch returns the epoch in which this node is active, or 0 on a host without a cluster. It
// fails on any other member, which may lack commits and files, and while a restore replaces data.
func (h *Host) activeEpoch(ctx context.Context) (cluster.Epoch, error) {
	if h.Registry == nil {
		return 0, nil
	}
	view, err := h.view(ctx)
	switch active, ok := view.Active(); {
	case err != nil:
		return 0, err
	case view.Restore() != nil && view.Restore().Step != cluster.RestoreStopping:
		return 0, fmt.Errorf("%s; the files may not match the database until that restore has ended", view.Restore())
	case !ok:
		return 0, errors.New("no node is active, so this one may lack commits and files; see 'understudy cluster status'")
	case active.Name != h.Record.Node.Name:
		return 0, fmt.Errorf("a standby may lack commits and files; run the command on %s, the active node", active.Name)
	}
	return view.Leader.Epoch, nil
}

// fastDeflate reuses one compressor, because zip writes one entry at a time.
func fastDeflate() zip.Compressor {
	compressor, _ := flate.NewWriter(nil, flate.BestSpeed) // fails only for an invalid level
	return func(to io.Writer) (io.WriteCloser, error) {
		compressor.Reset(to)
		return compressor, nil
	}
}

// counter shows how much has been written.
type counter struct {
	io.Writer
	show  func(string)
	bytes int64
}

func (c *counter) Write(p []byte) (int, error) {
	c.bytes += int64(len(p))
	c.show(cluster.FormatBytes(c.bytes))
	return c.Writer.Write(p)
}

func (h *Host) addFiles(ctx context.Context, w *snapshotWriter) error {
	if h.Registry != nil {
		if err := backup.WaitUntilComplete(ctx, h.Host); err != nil {
			return err
		}
		h.warnOfUnmerged()
	}
	roots, err := backup.RootsOf(h.Host)
	if err != nil {
		return err
	}
	w.Ignored = backup.IgnoredBy(h.Host)
	files, err := roots.WithHostConfig(h.Host).Walk()
	if err != nil {
		return err
	}
	var vanished []cluster.FilePath
	for i, f := range files {
		h.Show.Tick(fmt.Sprintf("%d of %d", i+1, len(files)))
		if f.Mode.IsRegular() {
			var data *os.File
			data, f, err = openLive(h.Layout.Root, f)
			if tree.IsMissing(err) {
				vanished = append(vanished, f.Path)
				continue
			} else if err != nil {
				return err
			}
			stop := context.AfterFunc(ctx, func() { _ = data.Close() }) // ends the copy of a large file
			err = w.add(entryOf(f), func(to io.Writer) (err error) { f.Size, err = io.Copy(to, data); return err })
			stop()
			if err := cmp.Or(ctx.Err(), errors.Join(err, data.Close())); err != nil {
				return err
			}
		}
		w.Files = append(w.Files, f)
	}
	if len(vanished) > 0 {
		h.warnf("the snapshot lacks %s, such as %q, that a program has removed or renamed meanwhile; "+
			"stop the application, and create another one", cluster.Plural(len(vanished), "file"), vanished[0])
	}
	h.WarnOfUnsaved(w.Files)
	return nil
}

// warnOfUnmerged warns of the files that only another node may have.
func (h *Host) warnOfUnmerged() {
	report, _ := h.Files() // there is none without folders
	for _, name := range report.Unmerged {
		h.warnf("the snapshot may lack the last files that were written on %s; see 'understudy files status'", name)
	}
	if report.OldCopy != "" {
		h.warnf("the snapshot may lack files: %s", report.OldCopy)
	}
}

// Snapshot is an open snapshot.
type Snapshot struct {
	Manifest
	archive *zip.ReadCloser
	entries map[string]*zip.File
}

// OpenSnapshot reads the manifest. The caller must close the snapshot.
func OpenSnapshot(file string) (*Snapshot, error) {
	archive, err := zip.OpenReader(file)
	if err != nil {
		return nil, fmt.Errorf("%s is not a complete snapshot: %w", file, err)
	}
	s := &Snapshot{archive: archive, entries: map[string]*zip.File{}}
	for _, entry := range archive.File {
		s.entries[entry.Name] = entry
	}
	text, err := fs.ReadFile(archive, entryManifest)
	if err = cmp.Or(err, json.Unmarshal(text, &s.Manifest)); err == nil && s.Format != snapshotFormat {
		err = fmt.Errorf("it has format %d, from understudy %s; upgrade this host", s.Format, s.Understudy)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("read snapshot %s: %w", file, err), s.Close())
	}
	return s, nil
}

// Close closes the file.
func (s *Snapshot) Close() error { return s.archive.Close() }

// verify reads every entry, and compares its checksum.
func (s *Snapshot) verify(ctx context.Context) error {
	for name, want := range s.SHA256 {
		data, err := s.open(name)
		if err != nil {
			return err
		}
		hash := sha256.New()
		_, err = io.Copy(hash, data)
		if err = errors.Join(err, data.Close()); err != nil || hex.EncodeToString(hash.Sum(nil)) != want {
			return fmt.Errorf("%s is damaged: %w; copy the snapshot again", name, cmp.Or(err, errors.New("its checksum is wrong")))
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
	return nil
}

func (s *Snapshot) open(name string) (io.ReadCloser, error) {
	if s.entries[name] == nil {
		return nil, fmt.Errorf("the snapshot lacks %s", name)
	}
	return s.entries[name].Open()
}

func (s *Snapshot) database(ctx context.Context, pg *pgrepl.Server, dir string, _ wal.Timeline) error {
	if major, err := pg.Setup.Major(ctx); err != nil || major < s.Postgres {
		return cmp.Or(err, fmt.Errorf("the snapshot needs PostgreSQL %d or later, and this host has %d", s.Postgres, major))
	}
	dump, err := s.open(entryDatabase)
	if err != nil {
		return err
	}
	defer dump.Close()
	scratch, err := pg.NewScratch(dir, int64(s.entries[entryDatabase].UncompressedSize64))
	if err != nil {
		return err
	}
	defer scratch.Close()
	return scratch.Load(ctx, s.Locale, dump)
}

func (s *Snapshot) files(context.Context) ([]cluster.FileVersion, error) { return s.Files, nil }

func (s *Snapshot) ignored() []backups.Ignored { return []backups.Ignored{s.Ignored} }

func (s *Snapshot) fetch(ctx context.Context, files []cluster.FileVersion, to stage) error {
	for _, f := range files {
		if err := cmp.Or(ctx.Err(), to.put(f, func() (io.ReadCloser, error) {
			if !f.Mode.IsRegular() {
				return io.NopCloser(strings.NewReader(string(f.Target))), nil
			}
			return s.open(entryOf(f))
		})); err != nil {
			return err
		}
	}
	return nil
}

// CheckAlone refuses a snapshot's restore in a cluster with other members.
func (h *Host) CheckAlone(ctx context.Context) (cluster.View, error) {
	if h.Registry == nil {
		return cluster.View{}, nil
	}
	view, err := h.view(ctx)
	if err == nil && len(view.Nodes) > 1 {
		err = fmt.Errorf("the cluster has %d members, and a snapshot can replace the data of only one; "+
			"remove the others with 'understudy cluster nodes remove NAME', and join them again afterwards", len(view.Nodes))
	}
	return view, err
}

// FromSnapshot replaces this host's data with a snapshot's, or continues to. The result is another
// database, so a cluster of one member is torn down and started again with its name and options.
func (h *Host) FromSnapshot(ctx context.Context, s *Snapshot, p Progress) (Kept, error) {
	j := &job{Host: h, Progress: p, open: func(context.Context) (source, error) { return s, nil }}
	if h.Registry != nil { // its settings may have changed since an earlier attempt
		view, err := h.CheckAlone(ctx)
		if err != nil {
			return Kept{}, err
		}
		j.Former = &node.Record{Node: h.Record.Node, Info: *view.Info}
	}
	steps := append([]step{{"check the snapshot", s.verify}}, j.prepare()...)
	if j.Former == nil {
		return j.run(ctx, append(steps, j.onHost()...))
	}
	return j.run(ctx, slices.Concat(steps, []step{{"tear down the cluster", j.tearDown}}, j.onHost(), []step{{"start the cluster again", j.startAgain}}))
}

func quiet(string, bool, error) {}

// tearDown forces its way only through a cluster that an earlier restore has half started. That one
// has no other member, and may have no Consul to say so.
func (j *job) tearDown(ctx context.Context) error {
	isHalfStarted := j.Record.Command == "start" && !j.Record.Member && !j.Record.Removed
	if _, err := membership.Teardown(ctx, j.Host.Host, isHalfStarted, quiet); !errors.Is(err, node.ErrNotMember) {
		return err
	}
	return nil
}

func (j *job) startAgain(ctx context.Context) error {
	h, err := node.OpenForCommand(j.Layout.Root)
	if err != nil {
		return err
	}
	n, info := j.Former.Node, j.Former.Info
	request := membership.Request{Name: n.Name, Address: n.Address, Options: info.Options, Postgres: info.Postgres, DiscardUnlogged: true}
	if err := membership.Start(ctx, h, request, quiet); !errors.Is(err, membership.ErrMember) {
		return err
	}
	return nil
}
