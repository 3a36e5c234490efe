-- What understudy adds to River's tables. Every statement can be repeated.

-- Each job has a queue of its name in river_job. This table mirrors understudy.yaml.
create table if not exists declarations (
    name       text primary key,
    roles      text[] not null,
    parameters text[] not null,
    required   text[] not null,
    schedule   text not null,
    handled_at timestamptz not null -- the schedule's times up to here are done
);

-- An attempt is committed here before its process starts.
create table if not exists attempts (
    token      bigint primary key,
    job_id     bigint not null references river_job on delete cascade,
    node       text not null,
    started_at timestamptz not null default now(),
    ended_at   timestamptz,
    outcome    text,
    detail     text
);
create index if not exists attempts_of_job on attempts (job_id);
create sequence if not exists tokens;

-- The timeline on which an attempt began shows whether a restore has come since. The default also
-- serves older versions of understudy, which do not know the column.
create or replace function current_timeline() returns bigint
language sql stable as $$ select ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint $$;
alter table attempts add column if not exists timeline bigint not null default current_timeline();

create table if not exists outputs (
    token bigint not null references attempts on delete cascade,
    start bigint not null,
    data  bytea not null,
    primary key (token, start)
);

create table if not exists progress (
    job_id bigint primary key references river_job on delete cascade,
    files  jsonb not null
);

create index if not exists successes on river_job (queue, finalized_at) where state = 'completed';

create or replace view jobs as
select id, queue as name, args as parameters, created_at, finalized_at as ended_at,
    case
        when state = 'completed' then 'succeeded'
        when state = 'discarded' then 'failed'
        when state = 'cancelled' then 'canceled'
        when exists (select from attempts where job_id = id and outcome is null) then 'running'
        else 'waiting'
    end as state
from river_job;

-- Applications call this in their own transaction. The node that runs the job checks the values.
-- A superuser needs to be named too: autovacuum runs the code of any table's owner as session_user
-- postgres.
create or replace function enqueue(name text, parameters jsonb default '{}', key text default null) returns bigint
language plpgsql security definer set search_path = understudy_jobs, pg_temp as $$
declare
    job   declarations;
    given jsonb := (select coalesce(jsonb_object_agg(p.key, p.value), '{}') from jsonb_each_text(parameters) p where p.value is not null);
    hashed bytea := sha256(convert_to(name || '/' || nullif(key, ''), 'UTF8'));
    added bigint;
begin
    select * into job from declarations d where d.name = enqueue.name;
    if not found then
        raise invalid_parameter_value using message = format('understudy.yaml declares no job %L', name);
    elsif not exists (
        select from pg_roles caller, pg_roles named
        where caller.rolname = session_user and (named.rolname = any (job.roles) or named.rolname = current_user)
            and (caller.oid = named.oid or not caller.rolsuper and pg_has_role(caller.oid, named.oid, 'member'))
    ) then
        raise insufficient_privilege using message = format('the role %I is not under sql_roles of the job %s', session_user, name),
            hint = 'A superuser can first run SET SESSION AUTHORIZATION with a role of that list.';
    elsif given - job.parameters <> '{}' or not given ?& job.required or octet_length(given::text) > 65536 then
        raise invalid_parameter_value using message = format('the job %s takes the parameters %s, and needs %s; together at most 64 kB', name, job.parameters, job.required);
    end if;
    -- A database in SQL_ASCII stores any bytes. A job that is not UTF-8 would fail every fetch.
    perform convert_to(given::text, 'UTF8');
    -- River never retries: the attempts decide. Priority 1 is for jobs that a failover has left.
    insert into river_job (kind, queue, args, max_attempts, priority, unique_key, unique_states)
    values ('command', name, given, 1, 2, hashed, B'11111111')
    on conflict (unique_key) where unique_key is not null and unique_states is not null and river_job_state_in_bitmask(unique_states, state)
        do nothing
    returning id into added;
    if added is null then
        -- That job may not have reached a standby yet. Write some WAL, so that this commit waits.
        perform pg_logical_emit_message(true, 'understudy_jobs', '');
        return (select id from river_job where unique_key = hashed and unique_states is not null and river_job_state_in_bitmask(unique_states, state));
    end if;
    perform pg_notify('understudy_jobs.river_insert', json_build_object('queue', name)::text);
    return added;
end $$;

create or replace function state(id bigint) returns text
language sql security definer set search_path = understudy_jobs, pg_temp as 'select state from jobs where jobs.id = $1';

grant usage on schema understudy_jobs to public;
