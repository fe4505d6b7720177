package pki

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/capacity"
	"github.com/meshd/meshd/server/state"
)

// JoinTokenAlerts warns about the long-lived, reusable join tokens that hosts join with, and that are about to expire or run out of uses.
// An autoscaling group would otherwise notice only when its next host can't join.
func JoinTokenAlerts(s *state.Snapshot, now time.Time) []client.Alert {
	byPrefix := map[string][]acl.JoinToken{}
	for _, record := range state.JoinTokens.All(s) {
		if token := record.Value; token.Reusable() {
			byPrefix[token.NamePrefix] = append(byPrefix[token.NamePrefix], token)
		}
	}

	var alerts []client.Alert

	for _, tokens := range byPrefix {
		replaced := slices.ContainsFunc(tokens, func(token acl.JoinToken) bool { return token.Pending(now) && runningOut(token, now) == "" })
		if replaced {
			continue
		}

		for _, token := range tokens {
			// A token for a fixed set of hosts has done its job once it is used up, but ephemeral hosts keep joining.
			needed := token.Uses > 0 && (token.Pending(now) || token.ForgetAfter > 0)

			if problem := runningOut(token, now); needed && problem != "" {
				alerts = append(alerts, client.Alert{
					ID: "join_token_expiring/" + token.Accessor, Code: "join_token_expiring", Severity: client.FactWarn,
					Summary: fmt.Sprintf("join token %s for nodes %s %s", token.Accessor, token.Names(), problem),
					Cause: fmt.Sprintf("it has %d of its %d uses left; new hosts can't join with a token that has expired or is used up",
						token.MaxUses-token.Uses, token.MaxUses),
					Remedy:  "if more hosts will join, give them a new token; then revoke this one",
					Command: recreateCommand(token),
				})
			}
		}
	}

	return alerts
}

// runningOut describes how a long-lived token is about to stop working, or returns "".
func runningOut(token acl.JoinToken, now time.Time) string {
	switch end := token.Expires.UTC().Format(time.RFC3339); {
	case token.Expires.Sub(token.Created) < capacity.LongLived:
		return ""
	case !now.Before(token.Expires):
		return "expired at " + end
	case capacity.ExpiresSoon(token.Created, token.Expires, now):
		return "expires at " + end
	case capacity.Near(token.Uses, token.MaxUses):
		return "has few or no uses left"
	default:
		return ""
	}
}
