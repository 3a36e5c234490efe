package configsync

import (
	"os"
	"os/user"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// Each case prepares a place in which the application's user could link or rename files, or what
// that user may have left there. Neither the active node nor a standby touches such a place.
func TestUnsafePlacesAreRefused(t *testing.T) {
	type attack struct {
		prepare func(h *host) error
		want    string
	}
	attacks := map[string]attack{
		"a folder that its group can write": {func(h *host) error { return os.Chmod(h.path("."), 0o775) }, "users other than root can write"},
		"a sticky folder above":             {func(h *host) error { return os.Chmod(h.path("/etc"), 0o777|os.ModeSticky) }, "users other than root can write"},
		"a hard link to a secret":           {func(h *host) error { return os.Link(h.path("/private/shadow"), h.path("shadow")) }, "hard link"},
		"a pipe":                            {func(h *host) error { return syscall.Mkfifo(h.path("pipe"), 0o600) }, "move it away"},
		"a name that is not UTF-8":          {func(h *host) error { return os.WriteFile(h.path("caf\xe9"), nil, 0o600) }, "not valid UTF-8"},
		"a huge file":                       {func(h *host) error { return os.Truncate(h.path("secret"), 1<<40) }, "more than"},
		"a link as the folder": {func(h *host) error {
			must(h.t, os.RemoveAll(h.path(".")))
			return os.Symlink("../private", h.path("."))
		}, "symbolic link"},
		"a link above": {func(h *host) error {
			must(h.t, os.Rename(h.path("/etc"), h.path("/private/etc")))
			return os.Symlink("private/etc", h.path("/etc"))
		}, "symbolic link"},
	}
	if os.Geteuid() == 0 { // only root can give files away
		attacks["a folder of the application"] = attack{func(h *host) error {
			must(h.t, os.Mkdir(h.path("cache"), 0o755))
			return os.Chown(h.path("cache"), 1, 1)
		}, "users other than root can write"}
		attacks["a link of the application"] = attack{func(h *host) error {
			must(h.t, os.Symlink(h.path("/private/shadow"), h.path("link")))
			return os.Lchown(h.path("link"), 1, 1)
		}, "not to root"}
	}
	for name, c := range attacks {
		t.Run(name, func(t *testing.T) {
			hosts := newHosts(t, "a", "b")
			a, b := hosts[0], hosts[1]
			b.write("secret", "its own", 0o640)
			for _, h := range hosts {
				h.write("/private/shadow", "root's", 0o600)
				must(t, c.prepare(h))
			}
			a.lead(1)
			b.follow(a)
			for _, h := range hosts {
				h.problemIs(c.want)
				h.has("/private/shadow", "root's")
				h.has("/private/secret", "")
			}
			if a.Status()[0].Revision.Number != 1 || b.restarts > 0 || !b.Status()[0].Pending {
				t.Errorf("it was recorded or installed: %q, %q", a.events, b.events)
			}
		})
	}
}

func TestSymbolicLinksAreNeverFollowed(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	for _, h := range hosts {
		h.write("/private/shadow", "of "+h.Node, 0o600)
	}
	a.write("dir/shadow", "new", 0o644)
	must(t, os.Symlink("../../private", a.path("link")))
	a.lead(1)
	b.write("link/shadow", "in a folder that becomes a link", 0o644)
	must(t, os.Symlink("../../private/shadow", b.path("secret")))
	must(t, os.Symlink("../../private", b.path("dir")))
	b.follow(a)
	b.problemIs("")
	b.has("/private/shadow", "of b")
	b.has("link/shadow", "of b")
	b.has("dir/shadow", "new")
	b.has("secret", "one")
}

// The application can write a file on the active node, and the standby trusts its own.
func TestApplicationCannotReplaceRootsFile(t *testing.T) {
	attacks := map[string]func(path string) error{
		"its group can write it": func(path string) error { return os.Chmod(path, 0o660) },
	}
	if os.Geteuid() == 0 {
		attacks["it owns the file"] = func(path string) error { return os.Chown(path, 1, 1) }
	}
	for name, open := range attacks {
		t.Run(name, func(t *testing.T) {
			hosts := newHosts(t, "a", "b")
			a, b := hosts[0], hosts[1]
			b.follow(a)
			a.write("secret", "the application's", 0o750)
			must(t, open(a.path("secret")))
			must(t, os.Chmod(a.path("secret"), modeOf(t, a.path("secret"))|os.ModeSetuid|os.ModeSetgid))
			a.lead(1)
			b.follow(a)
			b.has("secret", "one")
			b.problemIs("more users can write the new one")

			must(t, os.Remove(b.path("secret"))) // root agrees
			b.follow(a)
			b.has("secret", "the application's")
			if got, want := modeOf(t, b.path("secret")), modeOf(t, a.path("secret")).Perm(); got != want {
				t.Errorf("the mode is %v, want %v", got, want)
			}
		})
	}
}

func modeOf(t *testing.T, path string) os.FileMode {
	info, err := os.Lstat(path)
	must(t, err)
	return info.Mode()
}

// The offers come from a handler-runner that was taken over.
func TestOffersAreNotTrusted(t *testing.T) {
	me, err := user.Current()
	must(t, err)
	group, err := user.LookupGroupId(me.Gid)
	must(t, err)
	file := func(name string, kind cluster.ConfigType, mode uint32) cluster.ConfigFile {
		return cluster.ConfigFile{Name: name, Type: kind, Mode: mode, Owner: me.Username, Group: group.Name, Content: []byte("..")}
	}
	top, evil := file(".", cluster.ConfigFolder, 0o755), file("evil", cluster.ConfigRegular, 0o644)
	stranger, huge := evil, evil
	stranger.Group, huge.Content = "no-such-group", make([]byte, maxBytes+1)
	for name, c := range map[string]struct {
		path  string
		files files
		want  string
	}{
		"another path":     {"/etc/evil", files{file(".", cluster.ConfigRegular, 0o644)}, ""},
		"a name above":     {app, files{top, file("../evil", cluster.ConfigRegular, 0o644)}, "invalid name"},
		"an absolute name": {app, files{top, file("/evil", cluster.ConfigRegular, 0o644)}, "invalid name"},
		"through a link":   {app, files{top, file("up", cluster.ConfigLink, 0o777), file("up/evil", cluster.ConfigRegular, 0o644)}, "invalid name"},
		"a name twice":     {app, files{top, file("up", cluster.ConfigFolder, 0o755), file("up", cluster.ConfigLink, 0o777)}, "invalid name"},
		"a link on top":    {app, files{file(".", cluster.ConfigLink, 0o777)}, "symbolic link"},
		"setuid":           {app, files{top, file("evil", cluster.ConfigRegular, 0o4755)}, "invalid mode"},
		"an open folder":   {app, files{file(".", cluster.ConfigFolder, 0o777), evil}, "users other than root"},
		"a device":         {app, files{top, file("evil", "device", 0o644)}, "not a file"},
		"nothing":          {app, nil, "lacks"},
		"too much":         {app, files{top, huge}, "more than"},
		"an unknown group": {app, files{top, stranger}, "no group no-such-group"},
	} {
		a := newHosts(t, "a")[0]
		offer := cluster.ConfigSnapshot{Path: c.path, Files: c.files, Revision: cluster.ConfigRevision{ID: "x", Epoch: 9}}
		result, err := a.store.Step(t.Context(), Round{Offers: []cluster.ConfigSnapshot{offer}})
		if err != nil || !strings.Contains(result.Paths[0].Problem, c.want) {
			t.Errorf("%s: %v, %+v; want %q", name, err, result, c.want)
		}
		a.has("secret", "one")
		a.has("evil", "")
		a.has("/etc/evil", "")
		if got, err := a.store.Newer(t.Context(), Revisions{"/etc/shadow": {}, "/etc/app/secret": {}}); len(got) > 0 || err != nil {
			t.Errorf("got paths that are not listed: %v, %v", got, err)
		}
	}
}

// A folder's mode may be all that protects the files in it, the old ones or the new ones. The test
// looks at the folder in the middle of an install, which a name that is too long interrupts.
func TestAFolderStaysClosedWhileItsFilesChange(t *testing.T) {
	type change struct {
		from, to, between os.FileMode
		group             int
	}
	changes := map[string]change{
		"it opens":  {0o700, 0o755, 0o700, -1},
		"it closes": {0o755, 0o750, 0o750, -1},
	}
	if os.Geteuid() == 0 {
		changes["another group gets it"] = change{0o750, 0o750, 0o700, 1}
		changes["another group gets an open one"] = change{0o755, 0o755, 0o755, 1}
	}
	for name, c := range changes {
		t.Run(name, func(t *testing.T) {
			hosts := newHosts(t, "a", "b")
			a, b := hosts[0], hosts[1]
			a.write("secret", "one", 0o644)
			must(t, os.Chmod(a.path("."), c.from))
			a.lead(1)
			b.follow(a)
			must(t, os.Remove(a.path("secret")))
			must(t, os.Chown(a.path("."), -1, c.group))
			must(t, os.Chmod(a.path("."), c.to))
			a.lead(1)

			want := a.store.paths[0].state.Files
			invalid := want[0]
			invalid.Name = strings.Repeat("n", 300)
			if p := b.store.paths[0]; p.tree.write(p.state.Files, files{want[0], invalid}) == nil {
				t.Fatal("the install was not interrupted")
			}
			b.has("secret", "one")
			if got := modeOf(t, b.path(".")).Perm(); got != c.between {
				t.Errorf("during the install, the mode is %v, want %v", got, c.between)
			}

			b.follow(a)
			b.problemIs("")
			if got := modeOf(t, b.path(".")).Perm(); got != c.to {
				t.Errorf("after the install, the mode is %v, want %v", got, c.to)
			}
		})
	}
}
