package cluster_test

import (
	"bytes"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const module = "github.com/understudy-ha/understudy/"

// rules lists which packages of this module each folder may import, and why no others. A folder
// without a rule may import any.
var rules = map[string]struct {
	may []string
	why string
}{
	"cluster":        {[]string{"cluster"}, "decisions are pure: they know no adapter"},
	"internal":       {nil, "all other packages may import it"},
	"node/statefile": {nil, "it stores values of any type"},
	"node/config":    {[]string{"cluster"}, "it describes a host in the cluster's words"},
	"address":        {[]string{"cluster", "node/deadman"}, "it runs with privileges, and must stay small"},
	"haproxy":        {[]string{"cluster"}, "it only renders a configuration"},
	"registry":       {[]string{"cluster"}, "adapters do not know each other"},
	"pgrepl":         {[]string{"cluster", "pgrepl"}, "adapters do not know each other"},
	"filesync":       {[]string{"cluster", "node/statefile", "filesync"}, "adapters do not know each other"},
	"configsync":     {[]string{"cluster", "node/statefile", "node/config"}, "a daemon gets its adapters from cmd"},
	"services":       {[]string{"cluster"}, "adapters do not know each other"},
	"certs":          {[]string{"cluster", "node/statefile"}, "adapters do not know each other"},
	"checkrunner":    {[]string{"cluster", "node/config"}, "a daemon gets its adapters from cmd"},
	"handlerrunner":  {[]string{"cluster", "node/statefile"}, "a daemon gets its adapters from cmd"},
	"watcher":        {[]string{"cluster", "node/statefile", "node/config"}, "a daemon gets its adapters from cmd"},
	"api":            {[]string{"cluster"}, "it serves what it is given"},
}

// only lists the folders that may import a module, so that knowledge of it stays in one place.
var only = map[string][]string{
	"github.com/hashicorp/consul/api":          {"registry"},
	"github.com/syncthing/syncthing":           {"filesync"},
	"github.com/vishvananda/netlink":           {"address"},
	"github.com/riverqueue/river":              {"jobrunner"},
	"go.etcd.io/bbolt":                         {"filesync"},
	"github.com/jackc/pgx":                     {"pgrepl", "jobrunner", "example", "dev", "drill", "test"},
	"github.com/anishathalye/porcupine":        {"test"},
	"github.com/coreos/go-systemd":             {"services"},
	"github.com/understudy-ha/understudy/cmd":  {"cmd"},
	"github.com/understudy-ha/understudy/test": {"test"},
}

func TestImports(t *testing.T) {
	walked := 0
	err := filepath.WalkDir("..", func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() && (strings.HasPrefix(d.Name(), ".") && d.Name() != ".." || d.Name() == "tools") {
			return orSkip(err, d)
		}
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return nil
		}
		folder := strings.Split(filepath.ToSlash(path), "/")[1]
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.ImportsOnly)
		if err != nil {
			return err
		}
		walked++
		for _, i := range file.Imports {
			name, _ := strconv.Unquote(i.Path.Value)
			checkImport(t, path, folder, name)
		}
		return nil
	})
	if err != nil || walked < 20 {
		t.Fatal(walked, "files read,", err)
	}
}

// A decision gets the time and all facts as arguments.
func TestDecisionsArePure(t *testing.T) {
	impure := regexp.MustCompile(`time\.(Now|Since|Until|Sleep|After|AfterFunc|Tick|New\w+)\(|(?m)^\s+go |"(os|os/\w+|syscall|log|log/slog|net|net/http|sync|context|math/rand.*|crypto/rand)"\n`)
	err := filepath.WalkDir(".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		code, err := os.ReadFile(path)
		if found := impure.Find(code); found != nil {
			t.Errorf("%s has %s: decisions have no clock, I/O, logger or goroutine", path, bytes.TrimSpace(found))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

func orSkip(err error, d fs.DirEntry) error {
	if err != nil {
		return err
	}
	if d.Name() == ".." {
		return nil
	}
	return filepath.SkipDir
}

func checkImport(t *testing.T, path, folder, name string) {
	for prefix, who := range only {
		if strings.HasPrefix(name, prefix) && !slices.Contains(who, folder) && !strings.HasSuffix(filepath.Dir(path), "test") {
			t.Errorf("%s imports %s; only %v may", path, name, who)
		}
	}
	rule, ruled := rules[unitOf(strings.TrimPrefix(filepath.Dir(path), "../"))]
	ours, isOurs := strings.CutPrefix(name, module)
	if strings.HasPrefix(ours, "internal/") && folder != "cluster" { // only decisions have no clock and no I/O
		return
	}
	test := strings.HasSuffix(filepath.Dir(path), "test") // registrytest and the like
	if ruled && isOurs && !test && !slices.Contains(rule.may, unitOf(ours)) {
		t.Errorf("%s imports %s: %s", path, name, rule.why)
	}
}

// unitOf returns the name under which rules lists a package. That is its top folder, except below
// node, whose packages have nothing in common but the host.
func unitOf(pkg string) string {
	if top, _, _ := strings.Cut(pkg, "/"); top != "node" {
		return top
	}
	return pkg
}
