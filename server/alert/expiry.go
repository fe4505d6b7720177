package alert

import (
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/state"
)

// An intention's expiry is announced for the last quarter of its lifetime, within these limits.
const minNotice, maxNotice = 10 * time.Minute, 24 * time.Hour

// expiringIntentions reports the intentions that expire soon, if calls depend on them. used yields the pairs of source and destination
// with recent calls.
func expiringIntentions(s *state.Snapshot, trustDomain string, changes changeLog, used iter.Seq2[spiffe.ID, spiffe.ID], now time.Time) (f diagnosis.Findings) {
	soon := map[intentions.Key]intentions.Intention{}
	for key, one := range state.Intentions.All(s) {
		current := one.Value.At(now)
		if end := current.Expires; end != nil && end.After(now) && current.Action != intentions.Deny {
			written, _ := changes.find(destinationOf(key), time.Time{}, *end, func(e *client.TimelineEvent) bool { return e.Revision == one.Revision })
			if end.Sub(now) <= min(max(end.Sub(written.Time)/4, minNotice), maxNotice) {
				soon[key] = current
			}
		}
	}
	if len(soon) == 0 {
		return nil
	}
	policies := map[catalog.Name]*intentions.Policy{}
	for source, to := range asCalled(s, trustDomain, used) {
		if _, ok := policies[to]; !ok {
			policies[to], _ = s.Policy(trustDomain, to) // nil denies
		}
		req := intentions.Request{Source: source, Destination: to, Port: state.Specs(s)(to).PortName(""), Now: now}
		key := policies[to].Decide(req).Key
		one, expires := soon[key]
		if !expires {
			continue
		}
		if req.Now = one.Expires.Add(time.Second); policies[to].Decide(req).Allowed {
			continue // a broader intention takes over
		}
		delete(soon, key)
		cause := "its calls will be denied from "
		if slices.ContainsFunc(policies[to].Deciders(source, req.Now), func(i intentions.Intention) bool { return !i.DeniesAll() }) {
			cause = "other HTTP rules or ports will apply to its calls from "
		}
		f.Add(client.Alert{
			Code: diagnosis.CodeIntentionExpiring, Severity: client.FactWarn, Service: destinationOf(key),
			Summary: fmt.Sprintf("intention %s is in use and expires at %s", key, one.Expires.UTC().Format(time.RFC3339)),
			Cause:   cause + one.Expires.UTC().Format(time.RFC3339),
			Remedy:  "if the calls are still needed, extend it",
			Command: shell.Command("meshctl intention allow %s %s --add --for 24h", one.Source, one.Destination),
		}, key.String())
	}
	return f
}

func destinationOf(key intentions.Key) string {
	return key.DestinationNamespace + "/" + key.Destination
}
