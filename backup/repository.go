// Package backup saves the database, the folders and the configuration in one repository, and
// reads them back. pgBackRest and restic do the storing, and cluster/backups makes the decisions.
// This file opens, creates and verifies the repository.
//
//	runner.go    the daemon: takes the tasks that are due on this node
//	archiver.go  copies the active node's WAL to the repository
//	tasks.go     the backups; drill.go checks them
//	tunnel.go    lets a standby's pgBackRest reach the primary
//	point.go     finds and restores the database at one time
//	files.go     says which paths a backup covers, and lists the files of one
//	foreign.go   finds the WAL that a copy of the cluster has archived
//	readers.go   keeps old backups of files while somebody reads
//	control.go   what commands ask of the daemons
//	restore/     restores a cluster or a directory; writes and loads snapshots
//	pgbackrest/  runs pgBackRest; restic/ runs restic
package backup

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// ErrNotConfigured means that understudy.yaml names no repository.
var ErrNotConfigured = errors.New("understudy.yaml has no section backup; see docs/guides/backups.md")

// Repository is where the backups are, as this host reaches it.
type Repository struct {
	Database *pgbackrest.Repository
	Files    *restic.Repository

	host *node.Host
	user command.Runner
}

// minKey is the shortest key that is accepted.
const minKey = 16

// maxKey is the longest key for new backups of files. restic's HMAC replaces a longer key with its
// SHA-256, which is pgBackRest's passphrase.
const maxKey = sha256.BlockSize

// checkKeyLength fails if a database superuser could read the files that are saved with the key.
func (r *Repository) checkKeyLength() error {
	if len(r.Files.Key) <= maxKey {
		return nil
	}
	return fmt.Errorf("backup.key_file has more than %d bytes, so a database superuser could read the saved files. "+
		"Keep a copy of it for the former backups. Then give every manager a shorter key and an empty repository, "+
		"restart understudy-backup-runner, and run 'understudy backup create --take-over'", maxKey)
}

// Open reads the key and the credentials. It does not touch the repository. From then on, neither
// this process nor its programs can dump core.
func Open(h *node.Host) (*Repository, error) {
	conf := h.Config.Backup
	if conf == nil {
		return nil, ErrNotConfigured
	}
	user, err := command.As(h.Config.Postgres.User)
	if err != nil {
		return nil, err
	}
	if err := command.ForbidCoreDumps(); err != nil {
		return nil, err
	}
	key, err := readSecret(conf.KeyFile)
	if err == nil && len(key) < minKey {
		err = fmt.Errorf("%s has fewer than %d characters", conf.KeyFile, minKey)
	}
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("%w; every manager needs the same key", err)
	}
	if err != nil {
		return nil, fmt.Errorf("backup.key_file: %w", err)
	}

	// A database superuser can read pgBackRest's key. That must not give away the files.
	databaseKey := fmt.Sprintf("%x", sha256.Sum256([]byte(key)))
	r := &Repository{host: h, user: user,
		Database: &pgbackrest.Repository{User: user, Path: filepath.Join(conf.Repository, "database"), Key: databaseKey, KeepDays: conf.KeepDays,
			Local: pgbackrest.Server{DataDir: h.Config.Postgres.DataDir, SocketDir: h.SocketDir(), Port: h.Config.Postgres.Port, Role: pgrepl.AdminRole}},
		Files: &restic.Repository{User: user, Location: filepath.Join(conf.Repository, "files"), Key: key, CacheDir: filepath.Join(h.Layout.Cache(), "restic")},
	}
	if err := r.useS3(conf); err != nil {
		return r, err
	}
	r.Files.PrepareCacheDir()
	return r, nil
}

func (r *Repository) useS3(conf *config.Backup) error {
	u, bucket, prefix, ok := conf.S3()
	if !ok {
		return nil
	}
	credentials, err := readSecret(conf.S3CredentialsFile)
	access, secret, found := strings.Cut(credentials, ":")
	if err != nil || !found {
		return fmt.Errorf("backup.s3_credentials_file: %w", cmp.Or(err, errors.New("it must hold ACCESS_KEY:SECRET_KEY")))
	}
	r.Database.Path = path.Join("/", prefix, "database")
	r.Database.S3 = &pgbackrest.S3{Host: u.Hostname(), Port: cmp.Or(u.Port(), "443"), Bucket: bucket, Region: conf.S3Region,
		AccessKey: access, SecretKey: secret, CAFile: conf.S3CAFile}
	r.Files.Location = "s3:https://" + path.Join(u.Host, bucket, prefix, "files")
	r.Files.Env = []string{"AWS_ACCESS_KEY_ID=" + access, "AWS_SECRET_ACCESS_KEY=" + secret, "AWS_DEFAULT_REGION=" + conf.S3Region}
	r.Files.CAFile = conf.S3CAFile
	return nil
}

func readSecret(file string) (string, error) {
	if info, err := os.Stat(file); err == nil && info.Mode()&0o077 != 0 {
		return "", fmt.Errorf("other users can read %s; run 'sudo chmod 600 %[1]s'", file)
	}
	text, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrPermission) {
		err = fmt.Errorf("%w; run it as root, for instance with sudo", err)
	}
	return strings.TrimSpace(string(text)), err
}

// Contents is what a repository holds.
type Contents struct {
	Database pgbackrest.Info
	Files    []backups.FileBackup // oldest first

	// Unreadable has restic's message for each backup that Files lacks. This is no error of List,
	// because new backups must continue.
	Unreadable []string
}

// CheckReadable fails if restic could not read a backup. That backup's time is unknown, so it may
// be the one that the caller needs.
func (c Contents) CheckReadable() error {
	if len(c.Unreadable) == 0 {
		return nil
	}
	return fmt.Errorf(`restic cannot read %s of files: %s. See "If restic cannot read a backup" in docs/guides/backups.md`,
		cluster.Plural(len(c.Unreadable), "backup"), c.Unreadable[0])
}

// ErrEmpty means that the repository was not created yet, or is not mounted.
var ErrEmpty = errors.New("there is no repository")

// List returns the backups.
func (r *Repository) List(ctx context.Context) (c Contents, err error) {
	if c.Database, err = r.Database.Info(ctx); err == nil {
		c.Files, c.Unreadable, err = r.Files.ListWithUnreadable(ctx)
	}
	if errors.Is(err, pgbackrest.ErrEmpty) || errors.Is(err, restic.ErrEmpty) {
		err = fmt.Errorf("%w at %s; all managers must see the same directory, so check its mount", ErrEmpty, r.host.Config.Backup.Repository)
	}
	return c, err
}

// owner returns the cluster that took the newest backup of files, and when.
func (c Contents) owner() (cluster string, since time.Time) {
	if len(c.Files) == 0 {
		return "", time.Time{}
	}
	files := backups.WithoutFuture(c.Files, time.Now())
	last := files[len(files)-1]
	return last.Cluster, last.At
}

// create creates what is missing of the repository. It never creates the directory itself, which
// may be a mount point without its disk.
func (r *Repository) create(ctx context.Context) error {
	if err := r.checkKeyLength(); err != nil {
		return err
	}
	if dir := r.host.Config.Backup.Repository; r.Database.S3 == nil {
		if _, err := os.Stat(dir); err != nil {
			return fmt.Errorf("backup.repository: %w; create the directory, and mount it on all managers", err)
		}
		r.giveFolders(dir)
	}
	if err := r.Database.Init(ctx); err != nil {
		return err
	}
	return r.Files.Init(ctx)
}

// giveFolders creates the tools' folders in dir for PostgreSQL's user. If it cannot, as over NFS,
// the tools try that themselves. It also leaves that to them if the path has a link, which that
// user may have planted.
func (r *Repository) giveFolders(dir string) {
	opened, err := tree.OpenExactly(filepath.Clean(dir))
	if err != nil {
		return
	}
	defer opened.Close()
	root, err := os.OpenRoot(opened.ProcPath())
	if err != nil {
		return
	}
	defer root.Close()
	for _, part := range []string{filepath.Base(r.Database.Path), filepath.Base(r.Files.Location)} {
		if root.Mkdir(part, 0o750) == nil {
			_ = root.Lchown(part, r.user.UID, r.user.GID)
		}
	}
}

// Verify reads the whole repository, and returns an error if a backup is damaged or if WAL is
// missing from the start of the newest base backup on. It returns the earlier gaps, which no new
// backup can mend.
func (r *Repository) Verify(ctx context.Context, reg *registry.Client) (earlier []backups.Segment, err error) {
	release := AnnounceReader(ctx, reg, func(string) {})
	defer release()
	if err := errors.Join(r.verifyDatabase(ctx, reg), r.verifyFiles(ctx, reg)); err != nil {
		return nil, err
	}
	return r.verifyArchive(ctx, reg)
}

// verifyArchive is the part of Verify that looks for missing WAL.
func (r *Repository) verifyArchive(ctx context.Context, reg *registry.Client) (earlier []backups.Segment, err error) {
	state, err := registry.RetryRead(ctx, reg.Backups.Get)
	if err != nil {
		return nil, err
	}
	now := time.Now()
	p, err := r.findKept(ctx, now, reg)
	if err != nil {
		return nil, err
	}
	if len(p.Foreign) > 0 {
		return nil, errors.New(backups.DescribeForeign(p.Foreign[0]))
	}
	if err := backups.CheckNewestHasWAL(p.Database.Backups, state.Runs[backups.Database], now); err != nil {
		return nil, err
	}
	pg, err := r.host.Postgres()
	if err != nil {
		return nil, err
	}
	defer pg.Close()
	control, err := pg.Data.ControlData(ctx)
	if err != nil {
		return nil, err
	}
	archive, err := r.Database.Segments(ctx, p.Database, control.SegmentSize)
	if gaps := p.Branch.Gaps(archive, p.Base.Start); err == nil && len(gaps) > 0 {
		err = fmt.Errorf("the archive lacks WAL segment %s, so no later time can be restored; run 'understudy backup create'", gaps[0].Name())
	}
	return p.Branch.Gaps(archive, p.Database.Backups[0].Start), err
}

// verifyDatabase records a failure, so that the next backup does not build on a damaged one.
func (r *Repository) verifyDatabase(ctx context.Context, reg *registry.Client) error {
	err := r.Database.Verify(ctx)
	if err == nil || ctx.Err() != nil {
		return err
	}
	return errors.Join(err, registry.Retry(ctx, func() error {
		_, err := reg.Backups.Update(ctx, func(s *backups.State) { s.VerifyFailed = time.Now() })
		return err
	}))
}

// verifyFiles records the result, so that an alarm lasts from a failure until the next success.
func (r *Repository) verifyFiles(ctx context.Context, reg *registry.Client) error {
	err := r.Files.Verify(ctx)
	var failed *command.Error
	if errors.As(err, &failed) && ctx.Err() == nil {
		err = fmt.Errorf("%w. %s", err, backups.DamagedFilesRemedy)
	} else if err != nil { // it was canceled, or has not opened the repository
		return err
	}
	return errors.Join(err, registry.Retry(ctx, func() error {
		_, err := reg.Backups.Update(ctx, func(s *backups.State) { s.FilesFailedVerify = failed != nil })
		return err
	}))
}
