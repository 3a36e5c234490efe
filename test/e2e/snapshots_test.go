package e2e

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
)

// writeOddFiles fills a folder with what simple tools get wrong.
func writeOddFiles(t *testing.T, dir string) {
	script := exec.Command("sh", "-ec", `mkdir -p empty 'a b/[c]*'; echo 1 >'a b/[c]*/d?'; printf 2 >"$(printf 'latin\351')"; : >zero
echo 3 >"$(printf 'two\nlines')"; ln -s /etc/shadow link; head -c 3000000 /dev/urandom >large; chmod 640 large; touch -d 2001-01-01 large
[ "$(id -u)" != 0 ] || chown -h nobody:nogroup large link empty`)
	script.Dir = dir
	if out, err := script.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}

func (g *testCluster) execute(t *testing.T, node, statement string) {
	t.Helper()
	if _, err := g.query(t, node, statement); !errors.Is(err, pgx.ErrNoRows) {
		t.Fatalf("%s: %v", statement, err)
	}
}

// TestSnapshots moves an application to a new host, and restores it on its former host.
func TestSnapshots(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "sn", "127.40.92.", 3)
	expect(t, g.start(t, "node1", "--options", "priority=6"), 0)
	expect(t, g.join(t, "node2", g.token(t, "node1"), "node1"), 0)
	g.execute(t, "node1", "create role anna login password 'x'")
	g.execute(t, "node1", "create table moved as select md5(n::text) from generate_series(1, 50000) n")
	const summary = "select (select md5(string_agg(md5, '' order by md5)) from moved) || (select rolpassword from pg_authid where rolname = 'anna')"
	rows := valueOf(g.query(t, "node1", summary))(t)
	writeOddFiles(t, g.filePath(t, "node1", ""))
	file := filepath.Join(t.TempDir(), "snapshot.zip")
	g.must(t, "node1", "snapshot", "create", file)
	expect(t, g.command(t, "node1", "snapshot", "create", file), 1, "exists")
	expect(t, g.command(t, "node1", "snapshot", "restore", "--yes", file), 1, "the cluster has 2 members")

	whole := valueOf(os.ReadFile(file))(t)
	flipped := slices.Clone(whole)
	flipped[len(flipped)/2] ^= 1
	for says, data := range map[string][]byte{"is not a complete snapshot": whole[:len(whole)/2], "is damaged": flipped} {
		if err := os.WriteFile(file+".bad", data, 0o600); err != nil {
			t.Fatal(err)
		}
		expect(t, g.command(t, "node3", "snapshot", "restore", "--yes", file+".bad"), 1, says)
	}

	check := func(node string) {
		t.Helper()
		if got := valueOf(g.query(t, node, summary))(t); got != rows {
			t.Errorf("%s has %s, want %s", node, got, rows)
		}
		sameFolders(t, g.filePath(t, node, ""), g.filePath(t, "node2", ""))
	}
	g.must(t, "node1", "cluster", "nodes", "remove", "node2") // it keeps the files to compare with
	expect(t, g.command(t, "node3", "snapshot", "restore", file), 2, "nothing was changed")
	g.must(t, "node3", "snapshot", "restore", "--yes", file)
	expect(t, g.start(t, "node3"), 0)
	check("node3")

	// A restore that has failed must not bring back the settings of its time.
	if err := os.WriteFile(file+".bad", flipped, 0o600); err != nil {
		t.Fatal(err)
	}
	expect(t, g.command(t, "node1", "snapshot", "restore", "--yes", file+".bad"), 1, "is damaged")
	g.must(t, "node1", "cluster", "options", "set", "priority=7")
	g.must(t, "node1", "postgres", "set", "max_prepared_transactions=7")

	g.execute(t, "node1", "drop table moved")
	g.writeFile(t, "node1", "later", "text")
	g.writeFile(t, "node1", "large", "overwritten")
	for ended := false; !ended; {
		_, ended = g.interrupt(t, "node1", "ok  ", killAfter(20*time.Millisecond), "snapshot", "restore", "--yes", file)
		ended = ended || !exists(filepath.Join(g.host(t, "node1").Layout.Restore(), "progress.json"))
	}
	g.waitHealthy(t, "node1", 1)
	check("node1")
	if priority := g.host(t, "node1").Record.Info.Options["priority"]; priority != "7" {
		t.Errorf("the option priority is %q, want 7", priority)
	}
	if limit := valueOf(g.query(t, "node1", "show max_prepared_transactions"))(t); limit != "7" {
		t.Errorf("max_prepared_transactions is %s, want 7", limit)
	}
}

// TestBackupsOnS3 backs up a single node to a real S3 server, and restores it in place.
func TestBackupsOnS3(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "s3", "127.40.93.", 1)
	url, ca, stop := serveS3(t)
	g.configureBackups(t, "repository: "+url+"/bucket/some/prefix, s3_region: us-east-1, s3_credentials_file: /etc/understudy/s3, s3_ca_file: /etc/understudy/s3.crt")
	etc := filepath.Join(g.dir, "node1/etc/understudy")
	if err := errors.Join(os.WriteFile(etc+"/s3", []byte("access:wrong"), 0o600), os.WriteFile(etc+"/s3.crt", ca, 0o644)); err != nil {
		t.Fatal(err)
	}
	expect(t, g.start(t, "node1"), 0)
	expect(t, g.command(t, "node1", "backup", "create"), 1, "403")
	if err := os.WriteFile(etc+"/s3", []byte("access:secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	folder, saved := g.filePath(t, "node1", ""), t.TempDir()+"/saved"
	writeOddFiles(t, folder)
	valueOf(exec.Command("cp", "--archive", folder, saved).Output())(t)
	g.execute(t, "node1", "create table kept as select 'before' as state")
	expect(t, g.command(t, "node1", "backup", "create"), 0, "database, on node1")
	at := time.Now()
	g.execute(t, "node1", "update kept set state = 'after'")
	valueOf(exec.Command("sh", "-c", `cd "$0" && rm -r latin* link 'a b' && mkdir link && echo x >link/y && echo x >'a b' && chmod 777 large`, folder).Output())(t)

	changed := t.TempDir() + "/changed"
	valueOf(exec.Command("cp", "--archive", folder, changed).Output())(t)

	restored := g.must(t, "node1", "restore", "--yes", "--at", stamp(at))
	t.Log(restored)
	if state := valueOf(g.query(t, "node1", "select state from kept"))(t); state != "before" {
		t.Errorf("the row is %q, want before", state)
	}
	sameFolders(t, folder, saved)
	if r := g.must(t, "node1", "backup", "drill"); !regexp.MustCompile(`read [1-9]\d* rows in \d+ tables, and [1-9]`).MatchString(r.out) {
		t.Errorf("the drill has compared nothing: %v", r)
	}
	g.must(t, "node1", "backup", "verify")

	_, undo, _ := strings.Cut(restored.out, "To undo this restore, run: understudy ")
	t.Log(g.must(t, "node1", strings.Fields(undo)...))
	if state := valueOf(g.query(t, "node1", "select state from kept"))(t); state != "after" {
		t.Errorf("after the undo the row is %q, want after", state)
	}
	sameFolders(t, folder, changed)

	stop()
	g.must(t, "node1", "backup", "schedule", "--wal", "@every 1s")
	g.execute(t, "node1", "update kept set state = 'without a repository'")
	g.waitDoctor(t, "node1", "WAL is not archived")
	g.execute(t, "node1", "update kept set state = 'still writable'")
}

// serveS3 starts versitygw with one bucket. It returns its URL and its certificate.
func serveS3(t *testing.T) (url string, ca []byte, stop func()) {
	dir := t.TempDir()
	key := valueOf(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "localhost"}, DNSNames: []string{"localhost"},
		NotAfter: time.Now().Add(time.Hour), NotBefore: time.Now().Add(-time.Hour), IsCA: true, BasicConstraintsValid: true}
	ca = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: valueOf(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))(t)})
	private := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: valueOf(x509.MarshalPKCS8PrivateKey(key))(t)})
	if err := errors.Join(os.WriteFile(dir+"/cert", ca, 0o600), os.WriteFile(dir+"/key", private, 0o600), os.MkdirAll(dir+"/data/bucket", 0o755), os.Mkdir(dir+"/meta", 0o755)); err != nil {
		t.Fatal(err)
	}
	const port = "19093"
	server := exec.Command("../../bin/versitygw", "--quiet", "--port", "127.0.0.1:"+port, "--access", "access", "--secret", "secret",
		"--cert", dir+"/cert", "--key", dir+"/key", "posix", "--sidecar", dir+"/meta", dir+"/data")
	if err := server.Start(); err != nil {
		t.Fatalf("%v; 'packaging/setup s3' builds it", err)
	}
	stop = sync.OnceFunc(func() { _ = errors.Join(server.Process.Kill(), server.Wait()) })
	t.Cleanup(stop)
	eventually(t, "the S3 server listens", func() error {
		conn, err := net.Dial("tcp", "127.0.0.1:"+port)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	return "https://localhost:" + port, ca, stop
}
