package hosts

import (
	"fmt"
	"strings"
)

// checkSuperuserConfined attacks a manager as a database superuser, who can read files and run
// programs as the user postgres.
func (h *testCluster) checkSuperuserConfined(host string) {
	h.t.Helper()
	sql := func(query string) string {
		return `sudo -u postgres psql --no-align --tuples-only --command="` + query + `"`
	}
	for _, query := range []string{
		"select pg_read_file('/etc/understudy/cluster-ssl/node.key')",
		"select pg_read_file('/var/lib/understudy/consul.json')",
		"select pg_ls_dir('/var/lib/understudy/consul')",
	} {
		if out := h.script(host, "cd /; "+sql(query)+" 2>&1 || true"); !strings.Contains(out, "Permission denied") {
			h.t.Errorf("a superuser was allowed to run %s", query)
		}
	}
	// postgres-helper runs as the same user, so its groups are within reach too.
	h.script(host, `pid=$(systemctl show --property=MainPID --value understudy-postgres-helper)
test -z "$(grep ^Groups: /proc/$pid/status | grep --word-regexp "$(id --group understudy)")"`)

	out := h.script(host, `cd /; pair=$(mktemp)
`+sql("select pg_read_file(current_setting('ssl_cert_file')) || pg_read_file(current_setting('ssl_key_file'))")+` >$pair
curl --silent --show-error --insecure --cert $pair https://`+network+`1:8009/api/v1/node; rm $pair`)
	if !strings.Contains(out, "a certificate of a member is needed") {
		h.t.Errorf("the API must reject PostgreSQL's key, but answered %s", out)
	}

	// The daemons can still read what that user exports.
	h.script(host, `cd /; export=/var/lib/understudy/divergence/.test
sudo -u postgres sh -c "umask 027; mkdir $export; echo rows >$export/file"
sudo -u understudy cat $export/file; sudo rm -r $export`)
}

// checkKeysDeleted checks that a removed manager has deleted the secrets of the cluster, and that
// its handler-runner starts without them.
func (h *testCluster) checkKeysDeleted(host string) {
	h.t.Helper()
	h.waitFor(host+" has deleted its keys", func() error {
		left, err := h.Script(h.t.Context(), host, `sudo find /etc/understudy/cluster-ssl /var/lib/understudy/consul -mindepth 1
sudo find /var/lib/understudy /etc/postgresql -name consul.json -o -name postgres.pem`)
		if err == nil && left != "" {
			err = fmt.Errorf("it still has %s", left)
		}
		return err
	})
	h.script(host, "sudo systemctl restart understudy-handler-runner")
	h.waitFor(host+" says that it was removed", func() error {
		_, err := h.Script(h.t.Context(), host, "curl --silent http://"+network+"3:8008/status | grep removed_from_cluster")
		return err
	})
}
