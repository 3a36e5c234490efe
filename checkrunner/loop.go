package checkrunner

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	retryEvery     = time.Second            // retry of an unreachable Consul or unit manager
	retrySoon      = 100 * time.Millisecond // first retry of the idle database connection
	stableAfter    = time.Second            // a connection that lasts this long resets the back-off
	measureTimeout = time.Second            // for one measurement, before check_ttl_multiplier
	callTimeout    = 2 * time.Second        // for one call to Consul or the unit manager
	syncCheckEvery = 5 * time.Second        // between comparisons with Consul's servers
	syncCheckSoon  = time.Second            // the same, after a difference
	probeSoon      = 150 * time.Millisecond // between measurements while a check does not pass
	soonFor        = time.Minute            // how long the short intervals are used

	// repostSoon is short because an agent that was down for long treats every check as failed until
	// it gets a post. It syncs that to the servers as soon as they have a leader, which would end the
	// session of a healthy active node.
	repostSoon = 200 * time.Millisecond
	// repostLater replaces it after soonFor. It must stay well below handler-runner's
	// trustChecksAfter, or the active node fences itself when its agent returns.
	repostLater = time.Second
)

// measurement runs one check once. It returns when ctx ends.
type measurement func(ctx context.Context) finding

// check is one TTL check. Only its own loop uses the mutable fields.
type check struct {
	name    cluster.Check
	measure measurement
	kick    chan struct{} // measure now
	posting chan struct{} // holds a value until the agent has answered a post
	log     *slog.Logger

	past   history
	posted action    // the last successful post
	at     time.Time // when that post was made
}

// loop measures and posts one check until ctx ends.
func (r *checkRunner) loop(ctx context.Context, c *check) {
	c.past = history{good: time.Now()}
	for ctx.Err() == nil {
		d := r.step(ctx, c)
		_ = wait.SleepOrWake(ctx, c.delay(time.Now(), d, r.interval(c.name)), c.kick)
	}
}

// step measures, decides and posts once.
func (r *checkRunner) step(ctx context.Context, c *check) decision {
	limit, cancel := context.WithTimeout(ctx, r.nodeOptions().Stretch(measureTimeout))
	began := time.Now()
	f := c.measure(limit)
	cancel()
	now := time.Now()
	r.checkTimes.Store(string(c.name), now.Sub(began))
	rules := rules{ttl: r.ttl(c.name), failFast: r.nodeOptions().Bool("check_fail_fast")}
	before := c.past
	var d decision
	d, c.past = decide(now, rules, c.past, f)
	c.log.Debug("measured", "health", f.health.String(), "output", f.text, "post", d.post.String())

	interval := r.interval(c.name)
	if d.post == nothing || d.post == c.posted && now.Sub(c.at) < interval/2 {
		return d
	}
	err := r.post(ctx, c, d)
	if ctx.Err() != nil {
		return d
	}
	r.outages.report(ctx, "post "+string(c.name), err)
	if err != nil {
		c.posted = nothing
		// An agent that is slow waits for Consul's servers. A registration would give it all checks
		// to sync, and it would wait once for each.
		if !errors.Is(err, errSlowAgent) {
			wait.Wake(r.reregister)
		}
		return d
	}
	if d.post != c.posted {
		c.log.Info("check "+d.post.String(), "output", d.text)
	}
	if c.name == cluster.CheckAnswer && d.post == pass && before.failing {
		wait.Wake(r.revived)
	}
	c.posted, c.at = d.post, now
	return d
}

var errSlowAgent = errors.New("no answer to a post within " + callTimeout.String())

// post sends a result once the agent has answered the previous one. It waits for callTimeout at
// most, and the request then continues. An agent without a leader takes seconds for each post, and
// keeps one whose client has left. Those would fill its connections, and apply old results late.
func (r *checkRunner) post(ctx context.Context, c *check, d decision) error {
	limit, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	select {
	case c.posting <- struct{}{}:
	case <-limit.Done():
		return errSlowAgent
	}
	answer := make(chan error, 1)
	go func() {
		answer <- r.Poster.Post(ctx, c.name, d.post == pass, d.text)
		<-c.posting
	}()
	select {
	case err := <-answer:
		return err
	case <-limit.Done():
		return errSlowAgent
	}
}

// interval returns the time between two measurements of a passing check.
func (r *checkRunner) interval(name cluster.Check) time.Duration {
	if name == cluster.CheckHeartbeat {
		return r.nodeOptions().Stretch(heartbeatEvery)
	}
	return r.ttl(name) / 3
}

// delay returns the time until the next measurement. It is short while the check is not good, so
// that a recovery is noticed quickly, and while posts fail. After soonFor it returns to the normal
// interval, or to repostLater if posts still fail.
func (c *check) delay(now time.Time, d decision, interval time.Duration) time.Duration {
	if !d.good && now.Sub(c.past.good) < soonFor {
		return min(probeSoon, interval)
	}
	if postFailed := d.post != nothing && c.posted == nothing; postFailed {
		if now.Sub(c.at) < soonFor {
			return min(repostSoon, interval)
		}
		return min(repostLater, interval)
	}
	return interval
}

// outageLog logs once when the local agent stops answering and once when it is back, however many
// loops call it.
type outageLog struct {
	log *slog.Logger

	mu     sync.Mutex
	failed map[string]bool // by kind of call
}

func (o *outageLog) report(ctx context.Context, call string, err error) {
	if ctx.Err() != nil {
		return
	}
	o.mu.Lock()
	was := len(o.failed) > 0
	if err != nil {
		if o.failed == nil {
			o.failed = map[string]bool{}
		}
		o.failed[call] = true
	} else {
		delete(o.failed, call)
	}
	is := len(o.failed) > 0
	o.mu.Unlock()

	switch {
	case is && !was:
		o.log.Warn("the local Consul agent does not answer", "call", call, "error", err)
	case was && !is:
		o.log.Info("the local Consul agent answers again", "call", call)
	case err != nil:
		o.log.Debug("the local Consul agent does not answer", "call", call, "error", err)
	}
}
