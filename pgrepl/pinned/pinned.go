// Package pinned lists the settings that understudy passes when it opens a session in PostgreSQL.
// The owner of a database can change their defaults, and so what our SQL means or prints. Startup
// parameters override those defaults, and RESET returns to them.
package pinned

import (
	"maps"
	"slices"
	"strings"
)

// statements holds the settings that decide what a statement does.
var statements = map[string]string{
	// Names resolve to PostgreSQL's own objects. A policy causes an error instead of hiding rows.
	"role": "none", "search_path": "pg_catalog, pg_temp", "row_security": "off",

	// SQL_ASCII turns conversion off. A conversion can fail, or turn one name into another.
	"client_encoding": "SQL_ASCII",

	"standard_conforming_strings": "on", "quote_all_identifiers": "off", "transform_null_equals": "off",
	"array_nulls": "on", "xmloption": "content",

	"default_transaction_isolation": "read committed", "default_transaction_read_only": "off", "default_transaction_deferrable": "off",
	"statement_timeout": "0", "lock_timeout": "0", "idle_session_timeout": "0", "idle_in_transaction_session_timeout": "0",
	"exit_on_error": "off", "local_preload_libraries": "",

	// With enable_nestloop off, the cost of an observation is so high that it would be compiled.
	"jit": "off",

	// With less, queries need temporary files, which temp_file_limit may forbid. One of pg_rewind
	// lists every file of the source.
	"work_mem": "64MB",
}

// formats holds the settings that make every server print and parse values alike.
var formats = map[string]string{
	"timezone": "UTC", "datestyle": "ISO, YMD", "intervalstyle": "postgres", "extra_float_digits": "1",
	"bytea_output": "hex", "xmlbinary": "base64", "lc_monetary": "C",
}

// Parameters returns the startup parameters of a session. Those in own take precedence.
func Parameters(own map[string]string) map[string]string {
	all := maps.Clone(statements)
	all["work_mem"] = "4MB" // enough for our own queries
	maps.Copy(all, formats)
	maps.Copy(all, own)
	return all
}

// FormatsSQL returns the statements that give any session the pinned formats, one in each line.
func FormatsSQL() (sql string) {
	for _, name := range slices.Sorted(maps.Keys(formats)) {
		sql += "set " + name + " = '" + formats[name] + "';\n"
	}
	return sql
}

// Env returns the environment for a program that uses libpq. It leaves the formats alone: pg_dump
// chooses its own, and the dump of a table must keep the lc_monetary of the database that loads it.
func Env(except ...string) []string {
	var options []string
	for _, name := range slices.Sorted(maps.Keys(statements)) {
		if !slices.Contains(except, name) {
			options = append(options, "-c "+name+"="+strings.ReplaceAll(statements[name], " ", `\ `))
		}
	}
	return []string{"PGOPTIONS=" + strings.Join(options, " ")}
}

// EnvWithMoney is Env with a fixed format of money, for both the dump and the load of a server.
func EnvWithMoney(except ...string) []string {
	return []string{Env(except...)[0] + " -c lc_monetary=" + formats["lc_monetary"]}
}
