package divergence

// Apply connects as a superuser, but a table's owner chooses code that runs with each statement:
// triggers, constraints, defaults and index expressions. The SQL in this file keeps that code from
// getting the superuser's rights. SET ROLE would not, because the code can undo it.

// recordSQL creates AppliedTable. It refuses one that the application could have put code into.
const recordSQL = `create schema if not exists understudy;
create table if not exists understudy.applied (divergence text, change bigint, at timestamptz not null default now(), primary key (divergence, change));
do $$ begin
	if not exists (select from pg_class c join pg_namespace n on n.oid = relnamespace, pg_roles a, pg_roles b
		where nspname = 'understudy' and relname = 'applied' and a.oid = nspowner and a.rolsuper and b.oid = relowner and b.rolsuper) then
		raise 'the table or its schema belongs to a role that is no superuser; drop or rename it';
	end if;
	if not exists (select from pg_attribute where attrelid = 'understudy.applied'::regclass and attname = 'original') then
		alter table understudy.applied add column original text; -- earlier versions lack it
	end if;
end $$`

// beginSQL creates the function as_owner in a schema that lasts until endSQL. It runs a statement
// as the owner of a table, in a SECURITY DEFINER function, and returns the statement's one value.
//
// A superuser's table can use the application's domains and functions. So a role stands in for such
// an owner until endSQL, and gets privileges on that table alone. pg_read_all_data would reveal the
// hashes of passwords.
//
// Its two locks keep the name from passing to another table. pg_temp would not do as the schema,
// because any role can empty it and put its own functions there.
const beginSQL = `set constraints all immediate;
create schema understudy_apply;
create function understudy_apply.as_owner(schema_name text, table_name text, statement text) returns boolean[] language plpgsql as $$
declare
	target text := format('%I.%I', schema_name, table_name);
	owner regrole;
	stand_in text;
	runner text;
	result boolean[];
begin
	perform from pg_namespace where nspname = schema_name::name for share;
	if not found then
		raise undefined_table using message = format('relation "%s.%s" does not exist', schema_name, table_name);
	end if;
	execute format('lock table only %s in row exclusive mode', target);
	select relowner into strict owner from pg_class where oid = target::regclass;
	if (select rolsuper from pg_roles where oid = owner) then
		stand_in := 'understudy_apply_' || target::regclass::oid;
		if to_regrole(stand_in) is null then
			execute format('create role %1$I bypassrls; grant usage on schema %2$I to %1$I;
				grant select, insert, update, delete on %3$s to %1$I', stand_in, schema_name, target);
		end if;
		owner := stand_in::regrole;
	end if;
	runner := 'understudy_apply.as_' || owner::oid;
	if not exists (select from pg_proc where oid = to_regprocedure(runner || '(text)') and prosecdef) then
		execute format('create function %1$s(text) returns boolean[] language plpgsql security definer as %2$L;
			revoke all on function %1$s(text) from public; alter function %1$s(text) owner to %3$s',
			runner, 'declare result boolean[]; begin execute $1 into result; return result; end', owner);
	end if;
	execute format('select %s($1)', runner) into result using statement;
	reset all; -- the owner's code may have changed the search path
	discard temp; -- or left a temporary type that hides a built-in one from the next owner's code
	return result;
end $$`

// endSQL removes what the commit would run as the superuser: cursors, and triggers that the owner's
// code has deferred again. Those fire as a role without rights, and inside the query of a
// materialized view, where PostgreSQL refuses to defer any more. Then it drops the roles.
const endSQL = `close all;
create role understudy_apply;
create function understudy_apply.fire() returns boolean language plpgsql security definer
	as 'begin set constraints all immediate; return false; end';
alter function understudy_apply.fire() owner to understudy_apply;
create materialized view understudy_apply.fired as select 1 where understudy_apply.fire();
drop schema understudy_apply cascade;
drop role understudy_apply;
do $$ declare stand_in name; begin
	for stand_in in select rolname from pg_roles where rolname ~ '^understudy_apply_[0-9]+$' loop
		execute format('drop owned by %1$I; drop role %1$I', stand_in);
	end loop;
end $$`
