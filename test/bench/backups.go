package bench

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/test/rig"
)

// Backups is the cost of a backup that runs all the time, with WAL archiving.
type Backups struct {
	Without []float64 `json:"without_tps"`
	With    []float64 `json:"with_tps"`
	Ratio   float64   `json:"ratio"` // of the medians
	Target  float64   `json:"target_ratio"`
	Taken   int       `json:"backups_taken"`
}

// Restore compares the restore of a large database with the disk's own speed.
type Restore struct {
	Size      int64   `json:"bytes"`
	BackupMs  float64 `json:"backup_ms"`
	RestoreMs float64 `json:"restore_ms"` // of restore --to, with the replay of WAL
	DiskMs    float64 `json:"disk_ms"`    // to write as many bytes, and to sync them
}

// configureBackups gives the nodes of a cluster a repository, and waits until they use it.
func configureBackups(ctx context.Context, r *rig.Rig, repository string) error {
	if err := os.Mkdir(repository, 0o755); err != nil {
		return err
	}
	return r.OnAll(func(n dev.NodeInfo) error {
		file := config.Paths(n.Root).Config
		text, err := os.ReadFile(file)
		if err := errors.Join(err, os.WriteFile(file, fmt.Appendf(text, "backup: {repository: %s}\n", repository), 0o644),
			os.WriteFile(filepath.Join(filepath.Dir(file), "backup.key"), []byte("the key of a benchmark"), 0o600)); err != nil {
			return err
		}
		return errors.Join(dev.Kill(ctx, r.Dir, n.Name, "backup-runner"), dev.Kill(ctx, r.Dir, n.Name, "monitor"))
	})
}

// backups runs pgbench in turn with backups off, and while a standby takes one after the other.
func (b *bench) backups(ctx context.Context) error {
	status, err := b.waitHealthy(ctx, 0)
	if err != nil {
		return err
	}
	active, _ := b.rig.Node(status.Active)
	primary, repository := instance{active.Address, active.Postgres.Port}, filepath.Join(b.Dir, "repository")
	defer os.RemoveAll(repository)
	tool, err := fillPgbench(ctx, b.Dir, primary, 5*scale)
	if err = cmp.Or(err, configureBackups(ctx, b.rig, repository)); err != nil {
		return err
	}
	command := func(args ...string) error {
		_, err := b.rig.Run(ctx, active, append([]string{"backup"}, args...)...)
		return err
	}
	measure := func(into *[]float64) error {
		text, err := runPgbench(ctx, tool, primary, "-n", "-c", strconv.Itoa(clients), "-j", "2", "-T", strconv.Itoa(benchSeconds))
		tps, badText := parseTPS(text)
		*into = append(*into, tps)
		return cmp.Or(err, badText)
	}
	out, began := &Backups{Target: 0.95}, time.Now()
	for run := range b.Runs {
		for _, step := range []func() error{
			func() error { return checkpoint(ctx, primary) },
			func() error { return measure(&out.Without) },
			func() error { return command("create") },
			func() error { return command("schedule", "--database", "@every 1s") },
			func() error { return measure(&out.With) },
			func() error { return command("schedule", "--database", "@daily") },
			func() error { return command("create") }, // waits for the one that runs
			func() error { return command("schedule", "--off") },
		} {
			if err := step(); err != nil {
				return err
			}
		}
		b.printf("backups %d of %d: %.0f transactions a second without, %.0f with", run+1, b.Runs, out.Without[run], out.With[run])
	}
	events, err := b.rig.Events(ctx, began)
	for _, e := range events {
		if strings.HasPrefix(e.Message, "the backup of the database succeeded") {
			out.Taken++
		}
	}
	out.Ratio, b.report.Backups = probe.Median(out.With)/probe.Median(out.Without), out
	return err
}

// fillPgbench creates pgbench's tables, and returns the path of pgbench.
func fillPgbench(ctx context.Context, dir string, in instance, scale int) (tool string, err error) {
	opened, err := dev.Open(dir)
	if err != nil {
		return "", err
	}
	tool = filepath.Join(opened.PostgresBin, "pgbench")
	_, err = runPgbench(ctx, tool, in, "-i", "-q", "-s", strconv.Itoa(scale))
	return tool, err
}

// restore uses a cluster of one node beside the other, to save disk space.
func (b *bench) restore(ctx context.Context) (err error) {
	const scaleOf10GB = 640
	address := netip.MustParseAddr(b.rig.Nodes[len(b.rig.Nodes)-1].Address).Next()
	single, err := rig.Up(ctx, dev.UpOptions{Dir: b.Dir + "-r", Nodes: 1,
		FirstAddress: address.String(), Bin: b.Bin, Options: []string{"check_ttl_multiplier=10"}})
	if err != nil {
		return err
	}
	n, repository, to := single.Nodes[0], filepath.Join(single.Dir, "repository"), filepath.Join(single.Dir, "restored")
	defer func() { err = errors.Join(err, os.RemoveAll(repository), os.RemoveAll(to), single.Down(ctx)) }()
	b.printf("%s: filling the database", partRestore)
	primary, out := instance{n.Address, n.Postgres.Port}, &Restore{}
	if _, err := fillPgbench(ctx, single.Dir, primary, scaleOf10GB); err != nil {
		return err
	}
	if err := errors.Join(configureBackups(ctx, single, repository), checkpoint(ctx, primary), withConn(ctx, primary, func(c *pgx.Conn) error {
		return c.QueryRow(ctx, "select pg_database_size(current_database())").Scan(&out.Size)
	})); err != nil {
		return err
	}
	for _, step := range []struct {
		ms *float64
		do func() error
	}{
		{&out.BackupMs, func() error { _, err := single.Run(ctx, n, "backup", "create"); return err }},
		{&out.DiskMs, func() error { return writeAndSync(to, out.Size) }},
		{&out.RestoreMs, func() error { _, err := single.Run(ctx, n, "restore", "--at", "latest", "--to", to); return err }},
	} {
		if err := os.RemoveAll(to); err != nil {
			return err
		}
		syscall.Sync()
		began := time.Now()
		if err := step.do(); err != nil {
			return err
		}
		*step.ms = millis(time.Since(began))
	}
	b.report.Restore = out
	return nil
}

func writeAndSync(name string, size int64) error {
	file, err := os.Create(name)
	if err != nil {
		return err
	}
	block := make([]byte, 1<<20)
	rand.Read(block)
	for ; size > 0 && err == nil; size -= int64(len(block)) {
		_, err = file.Write(block)
	}
	return errors.Join(err, file.Sync(), file.Close())
}

func (b Backups) print(w io.Writer) {
	fmt.Fprintf(w, "\npgbench, in turn: %.0f transactions a second without backups, %.0f while a standby takes them (%d in all)\n",
		probe.Median(b.Without), probe.Median(b.With), b.Taken)
	fmt.Fprintf(w, "ratio of the medians %.2f (target %.2f)\n", b.Ratio, b.Target)
}

func (r Restore) print(w io.Writer) {
	fmt.Fprintf(w, "\na database of %.1f GB: the backup takes %.0f s, the restore %.0f s, and the disk writes as much in %.0f s\n",
		float64(r.Size)/gigabyte, r.BackupMs/1000, r.RestoreMs/1000, r.DiskMs/1000)
}
