package docs

import (
	"regexp"
	"strings"
	"testing"
)

var (
	// writeAsRoot matches a command that root runs, and that writes or copies files.
	writeAsRoot = regexp.MustCompile(`\bsudo (chmod|chown|cp|find|install|ln|mkdir|mktemp|mv|rm|rsync|sed|tee|touch) [^|;&\n]*`)
	// inUsersFolder matches a path in which a user other than root can put a link.
	inUsersFolder = regexp.MustCompile(`(/etc/postgresql|/var/lib/(postgresql|notes|understudy)|/(run|var/log)/understudy)/[\w.*]`)
)

// Root follows the links that a folder's owner puts there. So the owner runs such commands.
func TestRootStaysOutOfUsersFolders(t *testing.T) {
	for _, file := range documents {
		if file == "../CHANGELOG.md" {
			continue // it quotes former versions
		}
		for _, command := range writeAsRoot.FindAllString(strings.ReplaceAll(read(t, file), "\\\n", ""), -1) {
			if inUsersFolder.MatchString(command) && !strings.Contains(command, "--copy-as=") {
				t.Errorf("%s: run this as the folder's owner: %s", file, oneLine(command))
			}
		}
	}
}
