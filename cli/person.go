package cli

import (
	"cmp"
	"os"
	"os/user"
	"strconv"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/monitor/remote"
)

// person returns who runs this command, and from where if that is known: "anna from 10.0.0.9". It
// is for the history. A local root can claim any name.
func person() string {
	if who := os.Getenv(remote.PersonVariable); who != "" {
		return cluster.OneLine(who)
	}
	name := "user " + strconv.Itoa(os.Getuid())
	if u, err := user.Current(); err == nil {
		name = u.Username
	}
	name = cmp.Or(os.Getenv("SUDO_USER"), name)
	if from, _, _ := strings.Cut(os.Getenv("SSH_CONNECTION"), " "); from != "" {
		name += " from " + from
	}
	return cluster.OneLine(name)
}

// handOverReason returns the reason that the history shows for a hand-over by this command.
func handOverReason() string { return "asked for by " + person() }
