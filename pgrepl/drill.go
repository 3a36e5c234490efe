package pgrepl

import (
	"context"
	"fmt"
)

// A drill's writer logs in as DrillRole and may write only to DrillSchema. Both exist only during a
// drill. The role authenticates with a manager's certificate. It can connect only while clients are
// allowed, so it sees the same downtime as they do.
const (
	DrillRole   = "understudy_drill"
	DrillSchema = "understudy_drill"
	// DrillDatabase contains DrillSchema.
	DrillDatabase = "postgres"
)

// OpenDrill creates the drill's role and schema on the primary. It first drops any leftovers of an
// earlier drill.
func (a *Access) OpenDrill(ctx context.Context) error {
	if err := a.sessions.execInTx(ctx, endDrill, `create role `+DrillRole+` login`, `create schema `+DrillSchema+` authorization `+DrillRole); err != nil {
		return fmt.Errorf("open the drill: %w", err)
	}
	return nil
}

// CloseDrill ends the drill's sessions and drops its role and schema. It is idempotent.
func (a *Access) CloseDrill(ctx context.Context) error {
	if err := a.sessions.execInTx(ctx, endDrill); err != nil {
		return fmt.Errorf("close the drill: %w", err)
	}
	return nil
}

const endDrill = `do $$ begin
	if exists (select from pg_roles where rolname = '` + DrillRole + `') then
		alter role ` + DrillRole + ` nologin;
		perform pg_terminate_backend(pid) from pg_stat_activity where usename = '` + DrillRole + `';
	end if;
	drop schema if exists ` + DrillSchema + ` cascade;
	drop role if exists ` + DrillRole + `;
end $$`
