package packaging_test

import (
	"net/netip"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/test/lab"
)

// configuredUnit is a unit that notes what it has loaded, and its files. The group's number differs
// between the hosts.
const configuredUnit = `
cat >/etc/systemd/system/app.service <<'END'
[Service]
ExecStart=/bin/sh -c 'cat /etc/app/secret >/run/app.started; exec sleep infinity'
ExecReload=/bin/cp /etc/default/app /run/app.reloaded
END
cat >/etc/systemd/system/proxy.service <<'END'
[Service]
ExecStart=/bin/sh -c 'test ! -e /etc/app/typo && exec sleep infinity'
END
systemctl daemon-reload
echo "app:x:$number:" >>/etc/group
mkdir /etc/app
echo "of $number" | tee /etc/app/secret >/etc/default/app
chown root:app /etc/app/secret; chmod 640 /etc/app/secret
cat >>/etc/understudy/understudy.yaml <<'END'
config:
  - {path: /etc/app, restart: [app.service, proxy]}
  - {path: /etc/default/app, reload: [app.service]}
END
`

// config adds paths under config: to a running member, and lets a runner join and follow them. So
// config-helper works in its sandbox, and handler-runner under the polkit rule.
func (h *host) config(l *lab.Lab, deb string) {
	h.t.Helper()
	h.do("sed --in-place '/always:/s/]/, app.service]/' /etc/understudy/understudy.yaml\nnumber=4001" + configuredUnit + "systemctl restart understudy-handler-runner")
	own := netip.MustParseAddr(address).Next()
	m, err := l.Machine(h.t.Context(), "delta", own, lab.Mount{Host: filepath.Dir(deb), Inside: packages})
	if err != nil {
		h.t.Fatal(err)
	}
	runner := &host{t: h.t, m: m}
	runner.boot()
	runner.do("dpkg --install " + filepath.Join(packages, filepath.Base(deb)))
	runner.do("echo 'services: {always: [app.service]}' >/etc/understudy/understudy.yaml\nnumber=4002" + configuredUnit)
	h.waitFor("understudy config status | grep --count ' current$' | grep --line-regexp 2")
	token := h.do(`understudy cluster token create --kind runner 2>&1 | grep --extended-regexp '^[a-z2-7]{98,}$'`)
	runner.do("understudy cluster join --kind runner --cluster-node-name delta --cluster-host-ip " + own.String() +
		" --token " + strings.TrimSpace(token) + " " + address)
	runner.waitFor("test -s /run/app.started")
	h.is("what the unit has started with", runner.do("cat /run/app.started"), "of 4001\n")

	h.do("echo new >/etc/app/secret; install --directory --group=app --mode=750 /etc/app/keys")
	runner.waitFor("grep new /run/app.started")
	h.is("owners and modes", runner.do("stat --format='%U %g %a' /etc/app/secret /etc/app/keys"), "root 4002 640\nroot 4002 750\n")
	h.do("echo new >/etc/default/app")
	runner.waitFor("grep new /run/app.reloaded")
	h.is("the previous versions", runner.do("cat /var/lib/understudy-config/versions/etc/app/*/app/secret"), "of 4002\nof 4001\n")
	h.waitFor("understudy config status")

	// proxy is not under services:. It dies after systemd has reported that its restart is done.
	runner.do("systemctl start proxy")
	h.do("touch /etc/app/typo")
	h.waitFor("{ understudy config status || true; } | grep 'delta .* proxy.service has failed'")

	h.is("the sandbox", runner.do(`pid=$(systemctl show --property=MainPID --value understudy-config-helper)
for file in /etc/app/x /etc/shadow /etc/understudy/understudy.yaml /etc/cron.d/x /usr/bin/x /run/systemd/system/x /dev/shm/x; do
	nsenter --target $pid --mount touch $file 2>/dev/null && echo $file
done
test "$(readlink /proc/$pid/ns/net)" != "$(readlink /proc/1/ns/net)"
! runuser --user understudy -- ls /var/lib/understudy-config 2>/dev/null`), "/etc/app/x\n")
	h.do("understudy cluster nodes remove delta")
	if err := m.PowerCut(h.t.Context()); err != nil {
		h.t.Fatal(err)
	}
}
