package catalog

import (
	"strings"
)

// A Workload tells the processes of a service from others on the host.
type Workload struct {
	// User runs them: a name of the host, or a number.
	User string `json:"user,omitempty"`
}

// maxUser is the length of a user's name, see useradd(8).
const maxUser = 32

func (w Workload) validate(p *Problems) {
	if len(w.User) > maxUser || strings.ContainsFunc(w.User, func(r rune) bool { return r <= ' ' || r > '~' || r == ':' || r == '/' }) {
		p.Add("workload.user", "%q is no user: write the name or the number of one", w.User)
	}
}
