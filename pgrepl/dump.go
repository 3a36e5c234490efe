package pgrepl

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// Locale is what Load needs to create a server like the one that was dumped.
type Locale struct {
	Encoding string `json:"encoding"`
	Collate  string `json:"collate"`
	CType    string `json:"ctype"`

	// ICU is the locale if ICU is the provider. It is empty in older snapshots.
	ICU string `json:"icu_locale,omitempty"`

	// The server's defaults, with which Load fills materialized views. A database's settings in the
	// dump override them. Empty means PostgreSQL's default, as in older snapshots.
	TimeZone   string `json:"timezone,omitempty"`
	TextSearch string `json:"default_text_search_config,omitempty"`

	// HasPinnedMoney is false in older snapshots, whose money has the format of its database.
	HasPinnedMoney bool `json:"pinned_money,omitempty"`

	// HasDataChecksums is false in older snapshots too.
	HasDataChecksums bool `json:"data_checksums,omitempty"`
}

// localeSQL reads the defaults from the files, because a session has the settings of its database.
// Version 17 renames daticulocale to datlocale.
const localeSQL = `with files as (select lower(name) as name, setting, seqno from pg_file_settings where error is null)
	select json_build_object('encoding', pg_encoding_to_char(encoding), 'collate', datcollate, 'ctype', datctype,
		'icu_locale', case datlocprovider when 'i'
			then coalesce(to_json(d)->>'datlocale', to_json(d)->>'daticulocale') end,
		'data_checksums', current_setting('data_checksums')::boolean,
		'timezone', (select setting from files where name = 'timezone' order by seqno desc limit 1),
		'default_text_search_config', (select setting from files where name = 'default_text_search_config' order by seqno desc limit 1))
	from pg_database d where datname = 'postgres'`

// login returns the arguments for a client program. It logs in as the superuser if the server is
// not prepared for a cluster.
func (s *Setup) login(ctx context.Context) ([]string, error) {
	login := []string{"--no-password", "--host=" + s.cfg.SocketDir, "--port=" + strconv.Itoa(s.cfg.Port), "--username=" + AdminRole}
	if !s.cfg.isPrepared() {
		dirs, err := s.data.configured(ctx, "unix_socket_directories")
		if err != nil {
			return nil, err
		}
		dir, _, _ := strings.Cut(dirs, ",")
		login[1], login[3] = "--host="+strings.TrimSpace(dir), "--username="+s.cfg.Superuser
	}
	return login, nil
}

// closedSQL lists the databases that pg_dumpall would skip without a word.
const closedSQL = `select string_agg(quote_ident(datname), ', ') from pg_database where not datallowconn and datname <> 'template0'`

// Dump writes all databases and roles as SQL. It puts everything into pg_default, because a cluster
// supports no other tablespace. A role that changes its objects meanwhile can make pg_dump run its
// code as a superuser; see the known limits in docs/explanation/security.md.
func (s *Setup) Dump(ctx context.Context, to io.Writer) (l Locale, err error) {
	login, err := s.login(ctx)
	if err != nil {
		return l, err
	}
	query := func(label, sql string) (string, error) {
		return s.user.Run(ctx, command.Op{Label: label,
			Argv: append([]string{s.cfg.bin("psql"), "-XAt", "--dbname=postgres", "-c", sql}, login...), Env: pinned.Env()})
	}
	closed, err := query("list the databases", closedSQL)
	if err != nil {
		return l, err
	}
	if closed = strings.TrimSpace(closed); closed != "" {
		return l, fmt.Errorf("a dump would leave out databases that allow no connections: %s; run 'alter database NAME allow_connections true'", closed)
	}
	out, err := query("read the locale", localeSQL)
	if err != nil {
		return l, err
	}
	if err := json.Unmarshal([]byte(out), &l); err != nil {
		return l, fmt.Errorf("read the locale: %w", err)
	}
	l.HasPinnedMoney = true
	_, err = s.user.Run(ctx, command.Op{Label: "dump the database",
		Argv: append([]string{s.cfg.bin("pg_dumpall"), "--no-tablespaces"}, login...), Env: pinned.EnvWithMoney(), Out: to})
	return l, err
}

// endOfHead follows the roles in the output of pg_dumpall.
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
