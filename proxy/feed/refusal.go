package feed

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// refusal is the state of a session whose process is older than catalog.MinFeatureLevel. Such a process could misread a plan, so it
// receives neither plans nor certificates. It stays in Status, where it keeps --wait from succeeding. Server.mu guards it.
type refusal struct {
	// expiries has the certificates that the process holds, as far as the agent has one for the same identity.
	expiries map[spiffe.ID]expiry
}

// expiry is when a process's certificate expires.
type expiry struct {
	at time.Time
	// exact is false if the agent has already replaced the certificate. at is then the expiry of its replacement.
	exact bool
}

// refusalFor returns the refusal for a process, or nil if its version is supported.
func refusalFor(hello *Hello) *refusal {
	if hello.FeatureLevel >= catalog.MinFeatureLevel {
		return nil
	}

	return &refusal{expiries: map[spiffe.ID]expiry{}}
}

// noteExpiries compares the hashes of the process's certificates with the agent's certificates. Later renewals don't change the result.
func (r *refusal) noteExpiries(held map[spiffe.ID]string, current map[spiffe.ID]heldKey) {
	for id, hash := range held {
		key, found := current[id]
		if _, noted := r.expiries[id]; found && !noted {
			r.expiries[id] = expiry{at: key.notAfter, exact: key.hash == hash}
		}
	}
}

// message returns the ProxyStatus.Refused of a process of the given version.
func (r *refusal) message(version string) string {
	return fmt.Sprintf("mesh-proxy %s is too old for its agent, so it gets no updates, and calls fail once its certificates expire%s"+
		" → upgrade it to 0.7.0 or later, then stop and start the mesh-proxy service", version, r.firstExpiry())
}

// firstExpiry returns a phrase with the time when the first certificate expires, or "" if that is unknown.
func (r *refusal) firstExpiry() string {
	var first time.Time

	exact := true

	for _, e := range r.expiries {
		exact = exact && e.exact
		if first.IsZero() || e.at.Before(first) {
			first = e.at
		}
	}

	switch {
	case first.IsZero():
		return ""
	case exact:
		return " at " + first.UTC().Format(time.RFC3339)
	default:
		return ", no later than " + first.UTC().Format(time.RFC3339)
	}
}
