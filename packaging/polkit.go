package packaging

import (
	"encoding/json"
	"fmt"
)

// PolkitRule returns a polkit rule that lets the user understudy start, stop, kill and reset the
// given units. The user may also stop understudy's own units, which a removed node does, and start
// Consul, after a renewal or to leave Raft. The rule denies every other action, except the delay of
// a shutdown. Unit names must include their suffix, such as ".service".
//
// The user may stop and kill the units in stopOnly, and reload and restart those in configured, if
// they run. The users of Consul and address-keeper may do nothing.
func PolkitRule(units, stopOnly, configured []string) (string, error) {
	may := map[string][]string{}
	for _, u := range Daemons() {
		may[u] = []string{"stop"}
	}
	may["understudy-consul.service"] = []string{"start", "stop"}
	may[MonitorUnit] = []string{"stop", "reset-failed"} // the monitor tries this rule with a reset
	for _, u := range stopOnly {
		may[u] = []string{"stop", "kill"}
	}
	for _, u := range units {
		may[u] = []string{"start", "stop", "kill", "reset-failed"}
	}
	for _, u := range configured {
		may[u] = append(may[u], "try-restart", "reload-or-try-restart")
	}
	text, err := json.MarshalIndent(may, "  ", "  ")
	if err != nil {
		return "", fmt.Errorf("write polkit rule: %w", err)
	}
	return fmt.Sprintf(rule, text), nil
}

const rule = `// Written by "understudy install-permissions" whenever handler-runner starts; changes are lost.
// The units are those of understudy.yaml.
polkit.addRule(function(action, subject) {
  if (subject.user === "understudy-consul" || subject.user === "understudy-address")
    return polkit.Result.NO;
  if (subject.user !== "understudy" || action.id === "org.freedesktop.login1.inhibit-delay-shutdown")
    return polkit.Result.NOT_HANDLED;
  // By default any user may turn on lingering, which starts processes outside of the sandboxes.
  if (action.id !== "org.freedesktop.systemd1.manage-units")
    return polkit.Result.NO;
  // A transient unit runs its caller's command as root. systemd 257 asks for it with the verb
  // "start" and a name that the caller chooses. Only the message, never translated here, differs.
  if (/transient/.test(action.lookup("polkit.message")))
    return polkit.Result.NO;
  var may = %s;
  var verbs = may[action.lookup("unit")] || [];
  return verbs.indexOf(action.lookup("verb")) >= 0 ? polkit.Result.YES : polkit.Result.NO;
});
`
