package packaging_test

import "strings"

// application installs two units with checks. The command of the check "web" passes only as the
// application's user, with that user's secret and without the node's key.
const application = `useradd --system app-user
install --owner app-user --mode 600 /dev/null /etc/app-secret
cp /usr/bin/sleep /usr/local/bin/worker
printf '[Service]\nExecStart=/usr/bin/sleep infinity\n' >/etc/systemd/system/web.service
printf '[Service]\nExecStart=/usr/local/bin/worker infinity\n[Install]\nWantedBy=multi-user.target\n' >/etc/systemd/system/worker.service
systemctl enable worker.service
cat >/etc/understudy/understudy.yaml <<'END'
services:
  always: [web.service]
  leader: [worker.service]
  checks:
    - unit: web.service
      user: app-user
      command:
        - /bin/sh
        - -c
        - cat /etc/app-secret && ! cat /etc/understudy/cluster-ssl/node.key && id --user --name
    - {unit: worker.service, command: [/usr/bin/sleep, "1000"], timeout: 1s, failures: 1, start_period: 1s, on_failure: alarm}
END
`

// unsafeDropIn lets the worker run on two nodes. It also needs a socket whose service is missing.
const unsafeDropIn = `cd /run/systemd/system
mkdir web.service.d
printf '[Socket]\nListenDatagram=/run/web-log\n' >web-log.socket
printf '[Unit]\nRequires=worker.service web-log.socket\n' >web.service.d/unsafe.conf
systemctl daemon-reload
`

// refusesUnsafeUnits installs the application, and checks that start refuses a leader unit that
// could run on two nodes.
func (h *host) refusesUnsafeUnits(start string) {
	h.t.Helper()
	h.do(application + unsafeDropIn)
	const disable = "systemctl disable worker.service"
	said := h.do("! " + start + " 2>&1")
	for _, remedy := range []string{disable, "move web.service to leader:", "remove web-log.socket from it"} {
		if !strings.Contains(said, remedy) {
			h.t.Errorf("start does not say %q: %s", remedy, said)
		}
	}
	h.do("rm --recursive /run/systemd/system/web.service.d /run/systemd/system/web-log.socket\n" + disable)
}

// checksRun checks the application checks and the checksum of a leader unit under systemd.
func (h *host) checksRun() {
	h.t.Helper()
	const get = "understudy cluster nodes get alpha"
	h.waitFor(get + " | grep 'passing *exit status 0: app-user'")
	h.waitFor(get + " | grep 'failing *no answer within 1s'")
	h.waitFor(get + ` --json | grep "$(sha256sum </usr/local/bin/worker | head --bytes 12)"`)
	h.is("the socket", h.do("stat --format='%a %U' /run/understudy-sockets/checks-app-user"), "600 understudy\n")
	h.is("the sockets' folder", h.do("stat --format='%a %U' /run/understudy-sockets"), "755 root\n")
	h.is("another user's check", h.do("curl --silent --unix-socket /run/understudy-sockets/checks-app-user http://x/worker"),
		"this user runs no such check; restart understudy-check-runner")
}
