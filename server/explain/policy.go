package explain

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// keysTimeout is how long refreshing known keys may fail before an alert is raised.
const keysTimeout = time.Minute

// ProviderStatus returns the status of a JWT provider.
func ProviderStatus(s *state.Snapshot, name string) client.JWTProviderStatus {
	fetched, _ := state.ProviderKeys.Get(s, name)
	st := client.JWTProviderStatus{Error: fetched.Value.Error, Failing: fetched.Value.Failing}
	for _, key := range state.JWTIssuer(s, name).Keys {
		st.Keys = append(st.Keys, key.ID)
	}
	for _, k := range fetched.Value.Keys {
		if !k.Withdrawn.IsZero() {
			st.Withdrawn = append(st.Withdrawn, k.Key.ID)
		}
	}
	return st
}

// PolicyAlerts returns alerts for JWT providers whose keys can't be fetched, and for namespaces in observe mode.
func PolicyAlerts(s *state.Snapshot, now time.Time) (alerts []client.Alert) {
	for name := range state.ProviderKeys.All(s) {
		st := ProviderStatus(s, name)
		if st.Error == "" || len(st.Keys) > 0 && now.Sub(st.Failing) < keysTimeout {
			continue
		}
		severity, effect := client.FactWarn, "tokens signed with new keys are rejected"
		if len(st.Keys) == 0 {
			severity, effect = client.FactFail, "all of its tokens are rejected"
		}
		alerts = append(alerts, client.Alert{
			ID: "jwt_keys/" + name, Code: "jwt_keys", Severity: severity, Since: st.Failing, Cause: st.Error,
			Summary: fmt.Sprintf("the keys of jwt_provider %s can't be fetched: %s", name, effect),
			Remedy:  "check that the servers can reach its jwks_url", Command: shell.Command("meshctl get jwt_provider %s -o yaml", name),
		})
	}
	for name, rec := range state.Namespaces.All(s) {
		if o := rec.Value.Observe; o != nil && now.Before(o.Until) {
			alerts = append(alerts, client.Alert{
				ID: "namespace_observed/" + name, Code: "namespace_observed", Severity: client.FactWarn, Cause: o.Reason,
				Summary: fmt.Sprintf("namespace %s allows calls without an intention until %s", name, o.Until.UTC().Format(time.RFC3339)),
				Remedy:  "create intentions for the calls that must keep working", Command: shell.Command("meshctl intention observed --dst %s/*", name),
			})
		}
	}
	return alerts
}

// observedText describes how a request would be handled if observe mode ended.
func (q *Question) observedText(policy *intentions.Policy, o intentions.Observation) string {
	switch {
	case o.Would == "":
		return ""
	case o.Intention == "":
		return "; will be denied after " + state.Facts(q.State, q.Destination.Namespace).ObserveUntil.Format(time.RFC3339)
	default:
		return "; observed, not enforced: " + policy.AllEnforced().Explain(q.Request).String()
	}
}

// byToken reports whether a denial was caused by a missing or unacceptable JWT.
func byToken(reason string) bool {
	r := intentions.Reason(reason)
	return r == intentions.ReasonNoToken || r == intentions.ReasonBadToken || r == intentions.ReasonClaims
}

// tokenAdvice returns the next steps for a request that was denied because of its JWT. It never suggests allowing the request.
func (q *Question) tokenAdvice(reason string) []string {
	if reason == string(intentions.ReasonNoToken) {
		return []string{shell.Command("meshctl explain %s %s METHOD PATH", q.source(), q.Destination.Short()) + ` -H "authorization=Bearer $TOKEN"`}
	}
	return []string{"compare the token with the intention and with the output of meshctl get jwt_providers"}
}

// tokenWarnings warns if a write allows calls without a token that they previously required, which is easy to miss.
func tokenWarnings(s *state.Snapshot, k intentions.Key, i intentions.Intention) []string {
	demands := func(i intentions.Intention) bool {
		part, inForce := i.Enforced()
		return inForce && len(part.Providers()) > 0
	}
	if state.JWTProviders.Len(s) == 0 || i.Mode == intentions.ModeObserve || i.Action == intentions.Deny || demands(i) {
		return nil
	}
	if old, _ := state.Intentions.Get(s, k); demands(old.Value.At(time.Now())) {
		return []string{fmt.Sprintf("intention %s no longer requires a JWT", k)}
	}
	for other, rec := range s.IntentionsFor(catalog.Name{Namespace: k.DestinationNamespace, Name: k.Destination}) {
		if other.Rank() < k.Rank() && demands(rec.Value) && state.Facts(s, k.DestinationNamespace, i, rec.Value).Overlap(k, other) {
			return []string{fmt.Sprintf("intention %s takes precedence, so its calls don't need the JWT that %s requires", k, other)}
		}
	}
	return nil
}
