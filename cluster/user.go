package cluster

// User is a person who may use the dashboard and remote commands.
type User struct {
	Operator bool   `json:"operator"` // may change the cluster; otherwise a viewer
	Hash     string `json:"hash"`     // of the password
}

// Role returns "operator" or "viewer".
func (u User) Role() string {
	if u.Operator {
		return "operator"
	}
	return "viewer"
}
