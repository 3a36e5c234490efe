package handlerrunner

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// compatibilityPeriod is no multiple of tick; watchPeriod says why.
	compatibilityPeriod = time.Minute + time.Nanosecond

	// failureMemory is how long a node is avoided after the application has failed on it while it
	// was active. An idle standby may not show the fault, so a bad release would otherwise move the
	// database from node to node.
	failureMemory = 30 * time.Minute
)

// eligibility knows why this node cannot be active, or should not be. A node with a not-ready
// reason is never elected. A node with a warning is elected only if no other node can be.
type eligibility struct {
	*Options
	view  *viewCache
	db    *localDatabase
	units *appUnits

	mu           sync.Mutex
	shuttingDown bool
	mismatch     string    // the last result of CheckCompatibility
	appFailedAt  time.Time // when this node last handed over for that reason
}

// notReadyReason returns why this node cannot be active, or "".
func (e *eligibility) notReadyReason() string {
	if v := e.Verdict(); v.Verdict.IsCutOff() {
		return "it is cut off: " + v.Reason
	}
	if s := e.Storage(); s.Problem != "" {
		return "the disk of its database " + s.Problem
	}
	if why := e.db.cached().RestartReason(); why != "" {
		return why
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.shuttingDown {
		return "its host is shutting down"
	}
	return ""
}

// warning returns why another node should rather be active, apart from units that fail now.
func (e *eligibility) warning() string {
	if mismatch := e.incompatibility(); mismatch != "" { // first, because an alarm quotes it
		return mismatch
	}
	if e.Rules != nil && e.Rules().Invalid {
		return "its PostgreSQL rejects its authentication rules"
	}
	for _, s := range e.configStatus() {
		if s.Pending {
			return "it cannot install the current " + s.Path
		}
		if s.Problem != "" {
			return "it has a problem with " + s.Path
		}
	}
	if problem := e.Services().LeaderUnitProblem(); problem != "" {
		return problem
	}
	if e.Files().Broken {
		return "one of its folders fails"
	}
	if e.addressReport().Problem != "" {
		return "it has a problem with the address"
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if ago := time.Since(e.appFailedAt); ago < failureMemory {
		return fmt.Sprintf("the application failed there %s ago, while it was active", ago.Round(time.Second))
	}
	return ""
}

// electionWarning is warning, including a hung replay, and units and checks that fail now. Those in
// maintenance count too: clients are better off on a node whose application works.
func (e *eligibility) electionWarning() string {
	if e.db.replay.hangs() {
		return "its replay hangs"
	}
	return cmp.Or(e.units.problem(e.AlwaysUnits), e.Services().Checks.Problem(), e.warning())
}

// staleFiles returns why this node may have stale files, or "". The last active node has the newest
// ones, whatever its file-sync does. This is no part of warning, which can prevent a hand-over:
// all standbys may be full at once.
func (e *eligibility) staleFiles() string {
	if e.view.get().Elected.Node == e.Node {
		return ""
	}
	return e.Files().StaleReason(e.HasFolders)
}

func (e *eligibility) incompatibility() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.mismatch
}

func (e *eligibility) setShuttingDown(down bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.shuttingDown = down
}

func (e *eligibility) recordAppFailure() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.appFailedAt = time.Now()
}

// watchCompatibility notices when this host sorts text in another order than the indexes do, or
// lacks a locale or an extension.
func (e *eligibility) watchCompatibility(ctx context.Context) {
	for pause := watchPeriod / 2; wait.Sleep(ctx, pause) == nil; {
		epoch := e.view.get().Elected.Epoch
		if pause = watchPeriod; e.db.cached().Running != cluster.Yes {
			continue
		}
		try, cancel := context.WithTimeout(ctx, actionTimeout)
		mismatch, err := e.Postgres.CheckCompatibility(try)
		cancel()
		if pause = compatibilityPeriod; err != nil {
			e.Log.Warn("collations and extensions not checked", "error", err)
			continue
		}
		e.mu.Lock()
		changed := mismatch != e.mismatch
		e.mismatch = mismatch
		e.mu.Unlock()
		if changed {
			message := e.Node + ": " + cmp.Or(mismatch, "its collations and extensions match the databases again")
			e.Journal.Write(cluster.EventCollation, epoch, message, nil)
		}
	}
}
