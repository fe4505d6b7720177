package explain

import (
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/state"
)

// AllowCommand returns the command that lets source call destination, when no intention allows any of its calls. The command depends on
// the intention that is stored for the pair, because meshctl doesn't overwrite one without being told to.
func AllowCommand(r state.Reader, source, destination string) string {
	if key, err := intentions.ParseKey(source, destination); err == nil {
		rec, exists := state.Intentions.Get(r, key)
		trial, observed := rec.Value.Observed()
		switch {
		case observed && trial.Expires == nil && allowsAll(trial):
			return shell.Command("meshctl intention enforce %s %s", source, destination)
		case exists && (observed || !allowsAll(rec.Value)):
			return shell.Command("meshctl intention allow %s %s --replace", source, destination)
		}
	}
	return shell.Command("meshctl intention allow %s %s", source, destination)
}

// RestoreCommand returns the next step for calls that are denied because the intention with the given key has expired. It never suggests
// dropping the intention's conditions, nor does it reveal them.
func RestoreCommand(r state.Reader, expired intentions.Key, source, destination string) string {
	if rec, _ := state.Intentions.Get(r, expired); conditional(rec.Value) {
		return shell.Command("meshctl explain %s %s", source, destination)
	}
	return AllowCommand(r, source, destination)
}

// conditional reports whether an intention applies to only some of its source's calls.
func conditional(i intentions.Intention) bool {
	return len(i.Rules) > 0 || len(i.Ports) > 0 || i.JWT != nil
}

func allowsAll(i intentions.Intention) bool { return i.Action == intentions.Allow && !conditional(i) }

// renewal returns the command that renews an expired intention with all of its conditions, or "" if the request would still be denied.
func (q *Question) renewal(key intentions.Key, old intentions.Intention) string {
	old.Expires = nil
	raw, err := json.Marshal(old)
	perRequest := q.HTTP == nil && q.servesHTTP() && (len(old.Rules) > 0 || old.JWT != nil)
	if err != nil || old.Action == intentions.Deny || !perRequest && !q.allowedWith(key, raw) {
		return ""
	}
	return shell.Command("meshctl intention allow %s %s --add --for 24h", q.source(), q.Destination.Short()) + " # renews the expired intention"
}

// hides returns what would go wrong if a new intention took precedence over a wider one, or "".
func (q *Question) hides(wider intentions.Intention) string {
	switch {
	case wider.JWT != nil:
		return "bypass its JWT requirement"
	case q.expired(wider):
		return ""
	case wider.Action == intentions.Allow || slices.ContainsFunc(wider.Rules, func(r intentions.Rule) bool { return r.Action == intentions.Allow }):
		return "deny the calls that it allows"
	default:
		return ""
	}
}

func (q *Question) expired(i intentions.Intention) bool {
	return i.Expired(q.Now)
}
