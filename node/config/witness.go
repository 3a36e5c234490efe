package config

// ForWitness returns the settings that apply to a witness. It drops all that describes the
// application, so a witness may have the same understudy.yaml as the managers.
func (c Config) ForWitness() Config {
	return Config{Node: c.Node, Postgres: c.Postgres, Services: Services{Manager: c.Services.Manager}, Status: c.Status, API: c.API,
		Alerts: c.Alerts, Dashboard: c.Dashboard}
}
