package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
)

// Join makes this empty host a standby, a runner or a witness of the cluster of r.Token. It is
// safe to repeat with the same token until it succeeds. After that it returns ErrMember.
func Join(ctx context.Context, h *node.Host, r Request, show Progress, progress func(string)) error {
	if err := cluster.CheckOptions(r.Options, true); err != nil {
		return err
	}
	id, secret, pin, err := certs.DecodeToken(r.Token)
	if err != nil {
		return err
	}
	contacts, err := contactAddresses(h, r.Contacts)
	if err != nil {
		return err
	}
	free, err := lockHost(h)
	if err != nil {
		return err
	}
	defer free()
	if err := begin(ctx, h, "join", r); err != nil {
		return err
	}
	if h.Record.Node.Kind == cluster.Witness {
		h.Config = h.Config.ForWitness()
	}
	if err := resetAdmissionIfRemoved(ctx, h, pin); err != nil {
		return err
	}
	j := joining{h: h, contacts: contacts, pin: pin, tokenID: id, secret: secret, seed: r.Seed, progress: progress}
	steps := withConfigStep(h, j.steps(), step{"copy the configuration", j.copyConfig})
	return runResumable(ctx, h, withStepTimeout(steps, r.StepTimeout), show)
}

const (
	admissionStep = "request admission"
	cloneStep     = "clone the database"
	daemonsStep   = "start the daemons"
)

// resetAdmissionIfRemoved makes a repeated join request admission again if this host was removed.
// Such a host must not start Consul: it would become a voter without being a member. Once the
// daemons run, they notice a removal.
//
// It asks the manager that was active. Silence counts as a removal only until Consul has started,
// because a long clone outlasts the token, and may have failed with that manager.
func resetAdmissionIfRemoved(ctx context.Context, h *node.Host, pin string) error {
	rec := &h.Record
	i := slices.Index(rec.Done, admissionStep)
	if i < 0 || slices.Contains(rec.Done, daemonsStep) {
		return nil
	}
	peers, err := h.Peers()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	err = peers.Ping(ctx, rec.Active)
	if err == nil || !errors.Is(err, cluster.ErrRemoved) && slices.Contains(rec.Done, consulStep) {
		return nil
	}
	if own, err := h.Certs.Pin(); err != nil || own != pin { // the finished steps would not fit
		return cmp.Or(err, errors.New("an unfinished 'understudy cluster join' with another CA than the token's is on this host; "+
			"run 'understudy cluster teardown --yes --force' first; "+SeeEmptyHost))
	}
	rec.Done = slices.Delete(rec.Done, i, i+1)
	return nil
}

// withStepTimeout limits each step except the clone. Its time depends on the size of the database,
// and a clone that is cut short starts from the beginning.
func withStepTimeout(steps []step, timeout time.Duration) []step {
	for i, s := range steps {
		if timeout > 0 && s.name != cloneStep {
			steps[i].do = func(ctx context.Context) error {
				ctx, cancel := context.WithTimeout(ctx, timeout)
				defer cancel()
				return withContextError(ctx, s.do(ctx))
			}
		}
	}
	return steps
}

type joining struct {
	h               *node.Host
	contacts        []string // as given
	contact         string   // the one that has answered
	pin             string
	tokenID, secret string
	seed            func(context.Context, *pgrepl.Server, string) error
	progress        func(string)
}

// steps returns the steps for the host's kind. If a runner or a witness has a PostgreSQL, they
// leave it alone.
func (j *joining) steps() []step {
	consul := step{consulStep, func(ctx context.Context) error { return startConsul(ctx, j.h) }}
	daemons := step{daemonsStep, func(ctx context.Context) error { return startDaemons(ctx, j.h) }}
	reach := func(name string, there func(cluster.Report) bool) step {
		return step{name, func(ctx context.Context) error { return waitForState(ctx, j.h, there) }}
	}
	if kind := j.h.Record.Node.Kind; !kind.HasDatabase() {
		return []step{
			{"check this host", j.check},
			{admissionStep, j.requestAdmission},
			consul,
			daemons,
			reach("become a "+string(kind), func(r cluster.Report) bool {
				return r.State == cluster.RunnerState || r.State == cluster.WitnessState
			}),
		}
	}
	return []step{
		{"check this host", j.check},
		{admissionStep, j.requestAdmission},
		{"configure PostgreSQL", j.preparePostgres},
		consul,
		{cloneStep, j.clone},
		daemons,
		reach("follow the active node", func(r cluster.Report) bool {
			return r.Open || r.State == cluster.Standby && r.Streaming && r.Follows > 0
		}),
	}
}

// check rejects a host that has data to lose.
func (j *joining) check(ctx context.Context) error {
	if err := preflight(ctx, j.h); err != nil {
		return err
	}
	obstacles, err := ownFiles(j.h.Config.Files)
	if err == nil && j.h.Record.Node.Kind.HasDatabase() {
		var what string
		if what, err = j.ownData(ctx); what != "" {
			obstacles = append(obstacles,
				"its PostgreSQL holds "+what+"; joining would replace it. Back it up, create an empty database, and join again")
		}
	}
	if len(obstacles) > 0 {
		return fmt.Errorf("%w: %s; %s", ErrNotEmpty, strings.Join(obstacles, ". Also, "), SeeEmptyHost)
	}
	return err
}

// ownData describes what this host's database holds, or returns "" if it is empty. It must not
// start PostgreSQL's unit: a former member's copy would accept writes beside the cluster.
func (j *joining) ownData(ctx context.Context) (string, error) {
	pg, err := j.h.Postgres()
	if err != nil {
		return "", err
	}
	defer pg.Close()
	what, err := pg.Setup.InUse(ctx)
	if err != nil {
		return "", fmt.Errorf("%w. If this host was a member before, %s", err, SeeEmptyHost)
	}
	return what, nil
}

// requestAdmission presents the token, and saves the certificate and keys from the reply.
func (j *joining) requestAdmission(ctx context.Context) error {
	if err := j.findManager(ctx); err != nil {
		return err
	}
	if err := j.checkClock(ctx); err != nil {
		return err
	}
	d, rec := j.h.Certs, &j.h.Record
	csr, err := d.Request(rec.Node.Name, rec.Node.Address)
	if err != nil {
		return err
	}
	made, err := j.h.MakeSecrets()
	if err != nil {
		return err
	}
	secrets := map[string]string{}
	for holder, secret := range made {
		secrets[string(holder)] = secret
	}
	reply, err := node.JoinClient(j.pin, ipOf(j.contact)).Join(ctx, j.contact,
		api.JoinRequest{TokenID: j.tokenID, Secret: j.secret, CSR: csr, Node: rec.Node, Secrets: secrets})
	if err != nil {
		return err
	}
	if err := d.Install(reply.CA, reply.Certificate); err != nil {
		return err
	}
	if err := d.InstallGossipKey(reply.GossipKey); err != nil {
		return err
	}
	if len(reply.CAKey) > 0 {
		if err := d.InstallCAKey(reply.CAKey); err != nil {
			return err
		}
	}
	if rec.Node.Key, err = d.KeyID(); err != nil {
		return err
	}
	rec.Info, rec.Members = reply.Info, nil
	for _, m := range reply.Members {
		rec.Members = append(rec.Members, m.Address)
		if m.Name == reply.Active {
			rec.Active = m
		}
	}
	return nil
}

// maxClockOffset is the largest clock difference that Join accepts. Certificates are backdated by
// one hour, and an unsynchronized clock keeps drifting.
const maxClockOffset = 5 * time.Minute

// checkClock rejects a host whose clock is far from the cluster's. Certificate validity depends on
// the clocks, and so does the choice between partitions after a split.
func (j *joining) checkClock(ctx context.Context) error {
	theirs, took, err := node.ClockClient(j.pin, ipOf(j.contact)).Clock(ctx, j.contact)
	if err != nil {
		return err
	}
	ours := time.Now()
	apart := ours.Sub(theirs)
	switch sure := apart.Abs() - took; {
	case sure > maxClockOffset:
		return fmt.Errorf("%w: %s; correct this clock ('timedatectl set-ntp true') or that of %s, and repeat the command",
			ErrClock, describeOffset(apart, j.contact), j.contact)
	case sure > election.ClockSkew:
		j.progress(describeOffset(apart, j.contact) + "; correct it ('timedatectl set-ntp true'): " +
			"after a partition, the clocks decide which node wrote last")
	}
	return nil
}

// ErrClock is returned by Join on a host whose clock is far from the cluster's.
var ErrClock = errors.New("the clocks differ")

// describeOffset says how far this host's clock is ahead of or behind another host's.
func describeOffset(apart time.Duration, of string) string {
	where := "ahead of"
	if apart < 0 {
		where = "behind"
	}
	return fmt.Sprintf("the clock of this host is %s %s that of %s", apart.Abs().Round(time.Second), where, of)
}

func (j *joining) preparePostgres(ctx context.Context) error {
	pg, err := j.h.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	unit := j.h.Config.Postgres.Unit
	if err := j.h.Units().Stop(ctx, unit); err != nil {
		return err
	}
	if err := installPostgresDropIn(j.h); err != nil {
		return err
	}
	if err := CertifyPostgres(j.h, pg.Access)(ctx); err != nil {
		return err
	}
	if err := pg.Setup.Prepare(ctx); err != nil {
		return err
	}
	return j.h.Units().Enable(ctx, unit)
}

// clone copies the database of the node that is active now, or restores its newest backup. It
// leaves the server stopped and, except in strict, without an upstream. If it streamed without
// handler-runner, as after a boot, it would enter the sync set and block elections.
func (j *joining) clone(ctx context.Context) error {
	pg, err := j.h.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	if pg.Data.Complete() {
		return nil
	}
	if err := j.h.Units().Stop(ctx, j.h.Config.Postgres.Unit); err != nil {
		return err
	}
	reg, err := j.h.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	view, err := reg.Store.View(ctx)
	if err != nil {
		return err
	}
	if err := node.CheckSameCluster(j.h.Record, view); err != nil {
		return err
	}
	active, err := cloneSource(view)
	if err != nil {
		return err
	}
	temporary := func(err error) bool { return slotBusy(err) || notAllowedYet(err) }
	err = wait.RetryIf(ctx, retryEvery, time.Minute, temporary, func() error {
		if j.seed != nil {
			return pg.Copier.Seed(ctx, j.h.Upstream(active), func(dir string) error { return j.seed(ctx, pg, dir) })
		}
		return pg.Copier.Clone(ctx, j.h.Upstream(active), j.progress)
	})
	if err != nil {
		return err
	}
	if err := j.h.Units().Stop(ctx, j.h.Config.Postgres.Unit); err != nil { // systemd may be retrying a start that failed during the clone
		return err
	}
	// A clone from the time of a large transaction needs more WAL before it can tell its position.
	// In strict, handler-runner gives no upstream to such a server.
	if view.SyncMode() == cluster.Strict {
		return nil
	}
	if _, err := pg.Replication.Detach(ctx); !errors.Is(err, pgrepl.ErrNotRunning) {
		return err
	}
	return nil
}

// cloneSource returns the active node once it has published its timeline. Before that, its
// promotion may be aborted, and another node may begin a timeline with the same number.
func cloneSource(view cluster.View) (cluster.Upstream, error) {
	active := view.Upstream()
	if active.Name == "" || !view.Leader.HasPromoted() {
		return active, errors.New("the cluster has no active node to clone from; repeat the command when a node is active")
	}
	return active, nil
}

// slotBusy reports whether the clone of a killed attempt still holds this node's replication slot.
// The primary frees the slot when it notices the dead connection.
func slotBusy(err error) bool {
	return strings.Contains(err.Error(), "replication slot") && strings.Contains(err.Error(), "is active for PID")
}

// notAllowedYet reports whether the active node's PostgreSQL has yet to learn of this manager.
// handler-runner allows it when the new member appears in its view.
func notAllowedYet(err error) bool {
	return strings.Contains(err.Error(), "SQLSTATE 28000") // invalid authorization
}
