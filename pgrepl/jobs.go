package pgrepl

import (
	"context"
	"maps"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// job-runner logs in as JobsRole, which owns JobsSchema and nothing else. The role is a client like
// any other: it connects only while clients are allowed, and loses its sessions when they do.
const (
	JobsRole   = "understudy_jobs"
	JobsSchema = divergence.JobsSchema
)

// OpenJobs creates the role and the schema of the job queue in a database of the primary. It is
// idempotent, and returns the settings for JobsRole's sessions.
func (a *Access) OpenJobs(ctx context.Context, database string) (_ *pgxpool.Config, err error) {
	defer wrap(&err, "prepare the database %s for jobs", database)
	c, err := a.sessions.connectTo(ctx, a.cfg.SocketDir, database)
	if err != nil {
		return nil, err
	}
	defer c.Close(ctx)
	if _, err := c.Exec(ctx, jobsSQL); err != nil {
		return nil, err
	}
	conf, err := pgxpool.ParseConfig("sslmode=disable")
	if err != nil {
		return nil, err
	}
	conf.ConnConfig = c.Config()
	conf.ConnConfig.OnNotification = nil // that one belongs to c
	conf.ConnConfig.User, conf.ConnConfig.DefaultQueryExecMode = JobsRole, pgx.QueryExecModeCacheStatement
	maps.Copy(conf.ConnConfig.RuntimeParams, map[string]string{
		"application_name": "understudy jobs", "search_path": JobsSchema, "synchronous_commit": "on", "client_encoding": "UTF8",
	})
	conf.AfterConnect = func(ctx context.Context, c *pgx.Conn) error { // the name may lead to another database by now
		_, err := c.Exec(ctx, "do $$ begin set local search_path = pg_catalog; "+jobsOwnerSQL+" end $$")
		return err
	}
	return conf, nil
}

// jobsOwnerSQL refuses a schema that somebody else has prepared, because its code would run as
// JobsRole.
const jobsOwnerSQL = `if to_regnamespace('` + JobsSchema + `') is null then
	raise 'the schema ` + JobsSchema + ` is missing; restart understudy-job-runner to create it';
elsif (select nspowner from pg_namespace where nspname = '` + JobsSchema + `') is distinct from '` + JobsRole + `'::regrole then
	raise 'the schema ` + JobsSchema + ` belongs to another role; drop or rename it';
end if;`

// jobsSQL refuses a role that somebody else may have created. From PostgreSQL 16 on, a user with
// CREATEROLE keeps the admin option of the roles that it creates.
const jobsSQL = `do $$ begin
	if to_regrole('` + JobsRole + `') is null then
		create role ` + JobsRole + ` login;
	end if;
	if exists (select from pg_authid r where rolname = '` + JobsRole + `' and (rolpassword is not null or exists (
		select from pg_auth_members m join pg_authid a on a.oid = m.member where m.roleid = r.oid and m.admin_option and not a.rolsuper))) then
		raise 'the role ` + JobsRole + ` has a password, or an administrator who is no superuser; remove those if you trust the role';
	end if;
	if not has_database_privilege('` + JobsRole + `', current_database(), 'connect') then
		execute format('grant connect on database %I to ` + JobsRole + `', current_database());
	end if;
	create schema if not exists ` + JobsSchema + ` authorization ` + JobsRole + `;
	` + jobsOwnerSQL + `
end $$`
