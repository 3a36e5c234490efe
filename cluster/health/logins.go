package health

// logins reports a lock on a system catalog that keeps new sessions out. The standbys replay that
// lock, so a restart of the active node would make it permanent.
func (j *judge) logins() {
	if j.Node(j.active).Report.LoginsWait {
		j.add(Logins, "", Critical, `Do not restart PostgreSQL: nobody would be elected. See "Logins wait for a lock" in docs/guides/troubleshooting.md.`,
			"new sessions on %s wait for a lock on a system catalog", j.active)
	}
	for _, n := range j.Nodes {
		if j.active == "" && !j.IsStale() && n.Kind.HasDatabase() && n.Report.LoginsWait {
			j.add(Logins, "", Critical, `See "Logins hang on every standby" in docs/guides/troubleshooting.md.`,
				"new sessions on %s wait for a lock on a system catalog, so it answers no election", n.Name)
		}
	}
}
