package pgrepl

import (
	"context"
	"fmt"
	"net"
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

// listenProblems returns a problem if the prepared server's next start would leave out the node's
// address or the cluster's. Such a server still streams. A name that does not resolve may stand for
// the node's address.
func (s *Settings) listenProblems(ctx context.Context) []Problem {
	list, err := s.data.configured(ctx, "listen_addresses")
	if err != nil {
		return nil
	}
	wildcard := "0.0.0.0"
	if strings.Contains(s.cfg.Address, ":") {
		wildcard = "::"
	}
	hosts := strings.FieldsFunc(list, func(r rune) bool { return strings.ContainsRune(", \t\"", r) })
	if slices.Contains(hosts, "*") || slices.Contains(hosts, wildcard) {
		return nil
	}
	const where = " in postgres.parameters, in PostgreSQL's files or with ALTER SYSTEM, wherever it is set"
	if s.cfg.ListenOnAll {
		return []Problem{{"listen_addresses has no wildcard, so PostgreSQL's next start will leave out the cluster's address",
			"make it '*'" + where}}
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	if slices.ContainsFunc(hosts, func(host string) bool {
		addresses, err := net.DefaultResolver.LookupHost(ctx, host)
		return err != nil || slices.Contains(addresses, s.cfg.Address)
	}) {
		return nil
	}
	return []Problem{{"listen_addresses lacks " + s.cfg.Address + ", so this node cannot be active once PostgreSQL has started with it",
		"add that address" + where}}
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
