package pgrepl

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// CountUnlogged returns how many UNLOGGED tables may have rows. Every start as a standby empties
// them. It leaves out those of the job queue in jobsDatabase, if the server can name them.
func (s *Setup) CountUnlogged(ctx context.Context, jobsDatabase string) (int, error) {
	files, err := s.data.unloggedFiles()
	if err != nil || len(files) == 0 {
		return 0, err
	}
	own := s.unloggedFilesOfJobs(ctx, cmp.Or(jobsDatabase, "postgres"))
	return len(slices.DeleteFunc(files, func(file string) bool { return slices.Contains(own, file) })), nil
}

// unloggedFiles needs no server: an UNLOGGED table has an empty init fork beside its data.
func (d *DataDir) unloggedFiles() (files []string, err error) {
	forks, err := filepath.Glob(filepath.Join(globQuote(d.cfg.DataDir), "base", "*", "*_init"))
	for _, name := range forks {
		file := strings.TrimSuffix(name, "_init")
		fork, err1 := os.Lstat(name)
		data, err2 := os.Lstat(file)
		if err1 == nil && err2 == nil && fork.Size() == 0 && data.Size() > 0 {
			files = append(files, file)
		}
	}
	return files, err
}

// unloggedFilesOfJobs returns none if the server is stopped, or refuses the login.
func (s *Setup) unloggedFilesOfJobs(ctx context.Context, database string) (files []string) {
	const query = `select pg_relation_filepath(oid) from pg_class
		where relpersistence = 'u' and relnamespace = to_regnamespace('` + JobsSchema + `')`
	login, err := s.login(ctx)
	if err != nil {
		return nil
	}
	out, err := s.user.Run(ctx, command.Op{Label: "find the tables of the job queue",
		Argv: append([]string{s.cfg.bin("psql"), "-XAt", "-c", query}, login...), Env: append(pinned.Env(), "PGDATABASE="+database)})
	if err != nil {
		return nil
	}
	for name := range strings.FieldsSeq(out) {
		files = append(files, filepath.Join(s.cfg.DataDir, name))
	}
	return files
}

// mainFork matches the path of a relation's first file. The name of a WAL segment is longer.
var mainFork = regexp.MustCompile(`/\d+/\d{1,10}$`)

// startupFiles returns a checksum of the names of the relations that the startup process has open,
// or zero. A promotion creates the main fork of each unlogged relation, and then syncs each one.
// That may take minutes, and PostgreSQL reports no progress. The checksum changes meanwhile, but
// not while the process hangs or looks for WAL.
func (d *DataDir) startupFiles() (sum uint32) {
	for pid, title := range d.children() {
		if !strings.Contains(title, ": startup") {
			continue
		}
		links, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
		for _, link := range links {
			if file, _ := os.Readlink(link); mainFork.MatchString(file) {
				sum = crc32.Update(sum, crc32.IEEETable, []byte(file))
			}
		}
	}
	return sum
}
