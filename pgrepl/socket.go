package pgrepl

import (
	"context"
	"fmt"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// daemonUser is the system user of check-runner and most other daemons.
const daemonUser = "understudy"

// socketProblems returns a problem if the server's next start would keep daemonUser from its
// socket. We do not override the mode: it applies to all sockets, and the operator's pg_hba.conf
// may rely on it. It needs neither a server nor Prepare, and leaves invalid values to other checks.
func (s *Settings) socketProblems(ctx context.Context) []Problem {
	mode, err := strconv.ParseUint(s.nextValue(ctx, "unix_socket_permissions"), 0, 32)
	if err != nil || mode&0o002 != 0 {
		return nil
	}
	if mode&0o020 != 0 && s.isInSocketGroup(daemonUser, s.nextValue(ctx, "unix_socket_group")) {
		return nil
	}
	return []Problem{{
		fmt.Sprintf("unix_socket_permissions is %04o, so the user %s cannot connect to a server that starts with it", mode, daemonUser),
		`give that user access; see "Restrict PostgreSQL's socket" in docs/guides/postgres.md`}}
}

// nextValue returns the value with which the prepared server will start, or "" if that is unknown.
func (s *Settings) nextValue(ctx context.Context, name string) string {
	for parameter, value := range s.cfg.Parameters {
		if strings.EqualFold(parameter, name) && !s.cfg.isPrepared() {
			return value
		}
	}
	value, err := s.data.configured(ctx, name)
	if err != nil {
		return ""
	}
	return value
}

// isInSocketGroup reports whether a user belongs to group, a value of unix_socket_group. That is a
// name, a number, or "" for the group that a new file in our socket's folder gets.
func (s *Settings) isInSocketGroup(name, group string) bool {
	if group == "" {
		gid := s.user.GID
		if dir, err := os.Stat(s.cfg.SocketDir); err == nil && dir.Mode()&os.ModeSetgid != 0 { // as the package creates it
			gid = int(dir.Sys().(*syscall.Stat_t).Gid)
		}
		group = strconv.Itoa(gid)
	} else if g, err := user.LookupGroup(group); err == nil {
		group = g.Gid
	}
	u, err := user.Lookup(name)
	if err != nil {
		return false
	}
	groups, _ := u.GroupIds()
	return slices.Contains(groups, group)
}
