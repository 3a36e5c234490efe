package pgrepl

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"regexp"
)

// endOfHead follows the roles and the tablespaces in the output of pg_dumpall.
const endOfHead = "-- Databases\n"

const roleName = `(?:\w+|(?:"[^"]*")+)`

// oldGrant matches a membership as pg_dumpall writes it before version 16. Later versions always
// add the option INHERIT.
var oldGrant = regexp.MustCompile(`^(GRANT ` + roleName + ` TO ` + roleName + `(?: WITH ADMIN OPTION)?) GRANTED BY ` + roleName + `;\n$`)

// fitDump makes the output of pg_dumpall load into a new server. It leaves out the creation of the
// superuser, which initdb has done. It also leaves out the grantors of memberships from before
// version 16, as pg_upgrade does. They had no effect then, and now need the admin option.
func fitDump(dump io.Reader, superuser string) (io.Reader, error) {
	var head bytes.Buffer
	rest := bufio.NewReader(dump)
	for {
		statement, err := readStatement(rest)
		switch {
		case err != nil:
			return nil, fmt.Errorf("read the roles in the dump: %w", err)
		case statement == endOfHead:
			return io.MultiReader(&head, rest), nil
		case statement != "CREATE ROLE "+superuser+";\n":
			head.WriteString(oldGrant.ReplaceAllString(statement, "$1;\n"))
		}
	}
}

// readStatement reads a comment, or up to the first newline outside of quotes. The application
// chooses names and strings, so a line inside them may look like a statement. pg_dumpall escapes a
// quote only by doubling it.
func readStatement(r *bufio.Reader) (string, error) {
	if start, _ := r.Peek(2); string(start) == "--" { // the next read returns the error
		return r.ReadString('\n')
	}
	var text []byte
	var quote byte // the open one, or zero
	for {
		c, err := r.ReadByte()
		text = append(text, c)
		switch {
		case err != nil:
			return "", err
		case quote == 0 && c == '\n':
			return string(text), nil
		case quote == 0 && (c == '"' || c == '\''):
			quote = c
		case quote == c:
			quote = 0
		}
	}
}
