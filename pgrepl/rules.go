package pgrepl

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// operatorRules is the text of the operator's pg_hba.conf and pg_ident.conf.
type operatorRules struct{ HBA, Ident []byte }

func (r operatorRules) encode() string {
	text, _ := json.Marshal(r) // never fails
	return string(text)
}

// acceptedFile holds the operator's rules as PostgreSQL has last accepted them. Our files are made
// from it, so a typo can neither keep clients out after a failover nor keep the server from
// starting.
func (c *Config) acceptedFile() string { return c.own("accepted-rules.json") }

// readRules reads the operator's files.
func (a *Access) readRules() (operatorRules, originals, error) {
	from, err := a.settings.readOriginals()
	if err != nil {
		return operatorRules{}, from, err
	}
	hba, hbaErr := a.user.readOptional(from.HBA)
	ident, identErr := a.user.readOptional(from.Ident)
	return operatorRules{[]byte(hba), []byte(ident)}, from, errors.Join(hbaErr, identErr)
}

// acceptedRules returns the accepted rules, or the operator's files until there are any. Those end
// before the first rule that admits a client by certificate. Without that rule alone, a later one
// could admit the clients that it kept out.
func (a *Access) acceptedRules() (rules operatorRules, err error) {
	text, err := a.user.readOptional(a.cfg.acceptedFile())
	if err != nil || json.Unmarshal([]byte(text), &rules) != nil {
		rules, _, err = a.readRules()
		before, _ := cutAtCertRule(string(rules.HBA))
		rules.HBA = []byte(before)
	}
	return rules, err
}

// rejection is rules in which PostgreSQL has found an error.
type rejection struct {
	rules   string
	problem string
	at      time.Time
}

// retryRulesAfter is how long a rejection stands. The cause may be outside the files.
const retryRulesAfter = time.Minute

// RefreshRules applies the operator's changes to pg_hba.conf and pg_ident.conf. If PostgreSQL finds
// an error, the former rules stay, and it returns the problem. It does nothing while clients are
// denied or the server is down. It also reports rules that have become invalid without a change,
// and a rule that was added to our copy.
func (a *Access) RefreshRules(ctx context.Context) (r cluster.RulesReport, err error) {
	defer wrap(&err, "apply the authentication rules")
	r.Problem, err = a.acceptRules(ctx)
	if invalid := a.recheckRules(ctx); invalid != "" { // an added rule may be the cause, so name both
		r = cluster.RulesReport{Problem: strings.TrimSuffix(invalid+"; "+r.Problem, "; "), Invalid: true}
	}
	if err == nil && a.mustReload.Swap(false) && a.data.postmaster() != 0 {
		if err = a.settings.reloadAll(ctx); err != nil {
			a.mustReload.Store(true)
		}
	}
	if isDown(err) {
		return r, nil
	}
	return r, err
}

// recheckRulesEvery is how often PostgreSQL parses accepted rules again while they are valid.
const recheckRulesEvery = 10 * time.Second

// rulesCheck is the last result of recheckRules.
type rulesCheck struct {
	problem string
	at      time.Time
}

// recheckRules reports accepted rules that have become invalid, as when a file that they include is
// gone. PostgreSQL then ignores the reload with which a promotion allows clients. Without an
// answer, the last result stands.
func (a *Access) recheckRules(ctx context.Context) (problem string) {
	last := cmp.Or(a.rechecked.Load(), &rulesCheck{})
	if last.problem == "" && !a.mustReload.Load() && time.Since(last.at) < recheckRulesEvery {
		return ""
	}
	from, err := a.settings.readOriginals()
	if open, _ := a.clientsAllowed(); err != nil || !open {
		return last.problem
	}
	switch problem, err = a.findError(ctx, from); {
	case err != nil:
		problem = last.problem
	case problem != "":
		problem += "; until you correct that, it may not start, and may admit no client after a failover"
	case last.problem != "":
		a.mustReload.Store(true)
	}
	a.rechecked.Store(&rulesCheck{problem, time.Now()})
	return problem
}

// acceptRules lets PostgreSQL parse changed rules, which it can only do in place.
func (a *Access) acceptRules(ctx context.Context) (problem string, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	rules, from, err := a.readRules()
	text := rules.encode()
	if accepted, _ := a.user.readOptional(a.cfg.acceptedFile()); err != nil {
		return "", err
	} else if text == accepted {
		return a.findAddedRule(rules, from), nil
	}
	if a.rejected.rules != text {
		a.rejected = rejection{}
	}
	open, err := a.clientsAllowed()
	if !open || a.data.postmaster() == 0 || time.Since(a.rejected.at) < retryRulesAfter {
		return a.rejected.problem, err
	}
	former, err := a.acceptedRules()
	if err != nil {
		return "", err
	}
	written := a.hbaSnapshot()
	if problem = findCertRule(from.HBA, string(rules.HBA)); problem != "" {
		effect := "the former rules stay"
		if before, _ := cutAtCertRule(string(rules.HBA)); before == string(former.HBA) {
			effect = "that rule and all after it have no effect"
		}
		problem += "; " + effect + " until you " + certRuleRemedy
	} else if !anyRule.Match(rules.HBA) { // PostgreSQL rejects such a file, but ours always has rules
		problem = from.HBA + " is missing or has no rule; the former rules stay until you correct that"
	} else if err = a.writeRules(true, rules); err == nil {
		if problem, err = a.findError(ctx, from); problem != "" {
			problem += "; it keeps the former rules until you correct that"
		}
	}
	if problem != "" {
		a.rejected = rejection{text, problem, time.Now()}
	}
	if err != nil || problem != "" {
		err = errors.Join(err, a.writeRules(true, former))
		if a.hbaSnapshot() != written { // no rules are accepted, and the server has older ones
			a.mustReload.Store(true)
		}
		return problem, err
	}
	a.mustReload.Store(true)
	return "", a.user.writeFile(a.cfg.acceptedFile(), text, 0o600)
}

// findAddedRule describes a rule that somebody has added to our pg_hba.conf, or returns "". SHOW
// hba_file names that file. It skips rules for our roles, which a former version may have written.
func (a *Access) findAddedRule(accepted operatorRules, from originals) string {
	file := a.cfg.own("pg_hba.conf")
	text, _ := a.user.readOptional(file)
	want := a.cfg.hba(true, string(accepted.HBA))
	if text == want || !strings.Contains(text, markAllowed+"\n") {
		return ""
	}
	known := strings.Split(want, "\n")
	for i, line := range strings.Split(text, "\n") {
		if anyRule.MatchString(line) && !strings.Contains(line, AdminRole) && !slices.Contains(known, line) {
			return fmt.Sprintf("the next failover deletes line %d of %s; move it to %s on each manager", i+1, file, from.HBA)
		}
	}
	return ""
}

// anyRule matches a text that has more than comments and empty lines.
var anyRule = regexp.MustCompile(`(?m)^\s*[^\s#]`)

// certRule matches a rule that asks for nothing but a client certificate.
var certRule = regexp.MustCompile(`^\s*hostssl(\s+\S+){3,}\s+(cert|trust\s.*clientcert=\S+)(\s|$)`)

const certRuleRemedy = "use a password there, such as scram-sha-256"

// findCertRule describes the first rule that admits a client by its certificate alone, or returns
// "". PostgreSQL trusts the cluster's CA, and a witness can get any name from that.
func findCertRule(file, hba string) string {
	if _, line := cutAtCertRule(hba); line > 0 {
		return fmt.Sprintf("line %d of %s admits clients by certificate, "+
			"but understudy replaces PostgreSQL's CA with the cluster's", line, file)
	}
	return ""
}

// cutAtCertRule returns the text before the first certRule, and the number of that rule's last
// line. If there is none, it returns all of the text and 0.
func cutAtCertRule(hba string) (before string, lastLine int) {
	var rule string
	lines, first := strings.SplitAfter(hba, "\n"), 0
	for i, line := range lines {
		line = strings.TrimSuffix(strings.ReplaceAll(line, `"`, ""), "\n")
		start, continues := strings.CutSuffix(strings.TrimSuffix(line, "\r"), `\`)
		if rule += start; continues {
			continue
		}
		if line, _, _ = strings.Cut(rule, "#"); certRule.MatchString(line) {
			return strings.Join(lines[:first], ""), i + 1
		}
		rule, first = "", i+1
	}
	return hba, 0
}

// RestoreRules undoes any change to our pg_hba.conf and pg_ident.conf. Call it before each start:
// PostgreSQL does not start with an empty or invalid pg_hba.conf, and AllowClients comes only
// later. A file that has lost its mark denies clients.
func (a *Access) RestoreRules() (err error) {
	defer wrap(&err, "restore the authentication rules")
	a.mu.Lock()
	defer a.mu.Unlock()
	rules, err := a.acceptedRules()
	if err != nil {
		return err
	}
	open, _ := a.clientsAllowed()
	return a.writeRules(open, rules)
}

// writeRules writes our files, unless they are up to date. The caller holds a.mu.
func (a *Access) writeRules(open bool, rules operatorRules) error {
	return errors.Join(a.writeIdent(rules), a.user.refreshFile(a.cfg.own("pg_hba.conf"), a.cfg.hba(open, string(rules.HBA)), 0o640))
}

// findError returns the first error in our files, with its place in the operator's. It uses a new
// session, because PostgreSQL 15 never frees the regular expressions in pg_ident_file_mappings.
func (a *Access) findError(ctx context.Context, from originals) (problem string, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second) // denying clients waits for this
	defer cancel()
	managers, err := a.user.readOptional(a.cfg.managersFile())
	if err != nil {
		return "", err
	}
	c, err := a.sessions.connectEvenIfFull(ctx)
	if err != nil {
		return "", err
	}
	defer discard(c)
	err = c.QueryRow(ctx, `select coalesce(min(format('PostgreSQL rejects line %s of %s: %s', line, file, error)), '') from (
			select line_number - $1, $2::text, error from pg_hba_file_rules union all
			select line_number - $3, $4::text, error from pg_ident_file_mappings
		) e(line, file, error) where error is not null`,
		strings.Count(a.cfg.hba(true, ""), "\n"), from.HBA,
		strings.Count(a.cfg.identText(strings.Fields(managers), ""), "\n"), from.Ident).Scan(&problem)
	return problem, err
}
