package bench

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"text/tabwriter"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Files reports how safely and how fast files reach the standbys.
type Files struct {
	MissingAfterHandOver int     `json:"missing_after_hand_over"` // total of all runs
	Lost                 int     `json:"lost"`                    // missing or wrong at the end
	Checked              int     `json:"checked"`
	Latency              Series  `json:"latency"`              // until a standby has a file
	LatencyLargeFolder   Series  `json:"latency_large_folder"` // across a hand-over and a rescan
	FirstCopyMs          float64 `json:"first_copy_ms"`        // manyFiles to two standbys
}

const (
	uploadsBeforeHandOver = 51
	manyFiles             = 100_000
	fileSize              = 4 << 10
	latencySamples        = 100
)

// filesBench is a file benchmark in progress.
type filesBench struct {
	*bench
	Files
	active, standby dev.NodeInfo
	written         []string
}

func (b *bench) files(ctx context.Context) error {
	f := &filesBench{bench: b}
	for _, part := range []func(context.Context) error{f.smallFolder, f.handOvers, f.firstCopy, f.largeFolder, f.compare} {
		if err := f.findRoles(ctx); err != nil {
			return err
		}
		if err := part(ctx); err != nil {
			return err
		}
	}
	b.report.Files = &f.Files
	if f.Lost+f.MissingAfterHandOver > 0 {
		return fmt.Errorf("%d files are lost, and %d were missing after hand-overs", f.Lost, f.MissingAfterHandOver)
	}
	return nil
}

func (f *filesBench) findRoles(ctx context.Context) error {
	s, err := f.waitHealthy(ctx, 0)
	if err == nil {
		f.active, _ = f.rig.Node(s.Active)
		f.standby, _ = f.rig.Node(s.Standbys()[0])
	}
	return err
}

// contentOf gives each name its own content.
func contentOf(name string) []byte {
	sum := sha256.Sum256([]byte(name))
	return bytes.Repeat(sum[:], fileSize/len(sum))
}

func hasFile(n dev.NodeInfo, name string) bool {
	got, _ := os.ReadFile(filepath.Join(n.Folders[0], name))
	return bytes.Equal(got, contentOf(name))
}

// write creates n files in a directory below root, and returns their names.
func (f *filesBench) write(root, dir string, n int) ([]string, error) {
	for range n {
		name := fmt.Sprintf("%s/%d/%d", dir, len(f.written)/1000, len(f.written))
		file := filepath.Join(root, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, contentOf(name), 0o644)); err != nil {
			return nil, err
		}
		f.written = append(f.written, name)
	}
	return f.written[len(f.written)-n:], nil
}

func countMissing(n dev.NodeInfo, names []string) (missing int) {
	for _, name := range names {
		if !hasFile(n, name) {
			missing++
		}
	}
	return missing
}

func (f *filesBench) handOver(ctx context.Context) error {
	f.active, f.standby = f.standby, f.active
	return f.rig.SetActive(ctx, f.standby.Name, f.active.Name)
}

func (f *filesBench) handOvers(ctx context.Context) error {
	for range f.Runs {
		names, err := f.write(f.active.Folders[0], "uploads", uploadsBeforeHandOver)
		if err = errors.Join(err, f.handOver(ctx)); err != nil {
			return err
		}
		missing := countMissing(f.active, names)
		f.MissingAfterHandOver += missing
		f.printf("files: %d of %d are missing after a hand-over", missing, len(names))
		if err := f.findRoles(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (f *filesBench) sample(ctx context.Context, into *Series, interval time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	for range latencySamples {
		began := time.Now()
		names, err := f.write(f.active.Folders[0], "uploads", 1)
		for err == nil && !hasFile(f.standby, names[0]) {
			err = wait.Sleep(ctx, 2*time.Millisecond)
		}
		into.add(time.Since(began))
		if err = errors.Join(err, wait.Sleep(ctx, interval)); err != nil {
			return err
		}
	}
	f.printf("files: a standby has a small file after %s, at worst %s", ms(into.MedianMs), ms(into.MaxMs))
	return nil
}

func (f *filesBench) smallFolder(ctx context.Context) error {
	return f.sample(ctx, &f.Latency, 50*time.Millisecond)
}

// largeFolder starts right after a hand-over, and lasts long enough for a full scan on every node.
func (f *filesBench) largeFolder(ctx context.Context) error {
	if err := f.handOver(ctx); err != nil {
		return err
	}
	span := cluster.Options{}.Duration("file_rescan_interval") + 5*time.Second
	return f.sample(ctx, &f.LatencyLargeFolder, span/latencySamples)
}

// firstCopy moves the files into the folder at once, so the time includes hashing them.
func (f *filesBench) firstCopy(ctx context.Context) error {
	f.printf("files: writing %d files", manyFiles)
	folder := f.active.Folders[0]
	if _, err := f.write(filepath.Dir(folder), "many", manyFiles); err != nil {
		return err
	}
	began := time.Now()
	if err := os.Rename(filepath.Join(filepath.Dir(folder), "many"), filepath.Join(folder, "many")); err != nil {
		return err
	}
	err := f.waitForBoth(ctx)
	f.FirstCopyMs = millis(time.Since(began))
	f.printf("files: the first copy took %s", ms(f.FirstCopyMs))
	return err
}

func (f *filesBench) waitForBoth(ctx context.Context) error {
	_, err := f.rig.Run(ctx, f.active, "files", "wait", "--standbys", "2", "--timeout", "20m")
	return err
}

func (f *filesBench) compare(ctx context.Context) error {
	err := f.waitForBoth(ctx)
	for _, n := range f.rig.Nodes {
		f.Checked, f.Lost = f.Checked+len(f.written), f.Lost+countMissing(n, f.written)
	}
	return err
}

func (f Files) print(w io.Writer) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "\nUNTIL A STANDBY HAS A SMALL FILE\tRUNS\tMEDIAN\tMIN\tMAX")
	fmt.Fprintf(t, "in a small folder\t%s\n", f.Latency.row())
	fmt.Fprintf(t, "among %d files, across a hand-over and a full scan\t%s\n", manyFiles, f.LatencyLargeFolder.row())
	t.Flush()
	fmt.Fprintf(w, "first copy of %d files of 4 KiB to two standbys: %.1f s\n", manyFiles, f.FirstCopyMs/1000)
	fmt.Fprintf(w, "files missing after hand-overs right after %d uploads: %d\n", uploadsBeforeHandOver, f.MissingAfterHandOver)
	fmt.Fprintf(w, "files lost: %d of %d copies, compared by content\n", f.Lost, f.Checked)
}
