package main

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	settingsTick    = time.Second
	settingsTimeout = 20 * time.Second
)

// applySettings gives PostgreSQL the cluster's settings, and keeps the report on them fresh.
func (a *adapters) applySettings(ctx context.Context, h *handlerrunner.Handler) error {
	var report cluster.SettingsReport
	var tried cluster.PostgresSettings
	var checked time.Time
	for wait.Sleep(ctx, settingsTick) == nil {
		info := h.View().Info
		if info == nil || maps.Equal(info.Postgres, tried) && time.Since(checked) < recheckAfter(report) {
			continue
		}
		try, cancel := context.WithTimeout(ctx, settingsTimeout)
		latest, err := a.pg.ApplyShared(try, info.Postgres)
		cancel()
		if err != nil {
			latest.Problem = err.Error()
		}
		if latest.Problem != "" && latest.Problem != report.Problem && ctx.Err() == nil {
			a.host.Log.Warn("PostgreSQL's setup has a problem", "error", latest.Problem)
		}
		report, tried, checked = latest, info.Postgres, time.Now()
		a.settings.Store(&latest)
	}
	return nil
}

// refreshRules gives PostgreSQL the operator's changes to pg_hba.conf and pg_ident.conf.
func (a *adapters) refreshRules(ctx context.Context) error {
	for wait.Sleep(ctx, settingsTick) == nil {
		try, cancel := context.WithTimeout(ctx, settingsTimeout)
		report, err := a.pg.RefreshRules(try)
		cancel()
		if err != nil {
			report = cluster.RulesReport{Problem: err.Error(), Invalid: a.rulesReport().Invalid}
		}
		a.rules.Store(&report)
	}
	return nil
}

// rulesReport returns the last result of refreshRules.
func (a *adapters) rulesReport() cluster.RulesReport {
	return *cmp.Or(a.rules.Load(), &cluster.RulesReport{})
}

// recheckAfter returns how long a report stays good while the settings do not change.
func recheckAfter(r cluster.SettingsReport) time.Duration {
	switch {
	case r.Problem != "":
		return 5 * time.Second
	case !r.Known || len(r.PendingRestart) > 0:
		return 2 * time.Second
	}
	return 30 * time.Second // finds what an operator has changed by hand
}

// restartPostgres stops a standby's server. The handler starts it again.
func (a *adapters) restartPostgres(ctx context.Context, h *handlerrunner.Handler) error {
	if h.Role() != cluster.RoleStandby || h.View().Paused() {
		return errors.New("only a standby that streams restarts PostgreSQL, and not while the cluster is paused")
	}
	a.host.Log.Info("restarting PostgreSQL for its new settings")
	return a.units.StopNow(ctx, a.host.Config.Postgres.Unit)
}
