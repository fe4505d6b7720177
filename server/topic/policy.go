package topic

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// itemFacts is the key of the intentions.Facts, if any, in the intentions topic.
const itemFacts = "facts"

// policySets holds intentions and egress rules, and caches the compiled policies. Hub.mu guards it.
type policySets struct {
	*view

	intentions map[catalog.Name]*itemset // by destination
	egress     *itemset
	direct     map[catalog.Name]bool // see fillEgress

	// policyMu guards the caches between readers, which hold Hub.mu only for reading.
	policyMu sync.Mutex
	policies map[catalog.Name]*intentions.Policy // of the snapshot; nil denies
	observed map[string]time.Time                // when observe mode ends, for each namespace in which it has admitted a caller
}

func newPolicySets(v *view) *policySets {
	return &policySets{
		view: v, intentions: map[catalog.Name]*itemset{}, egress: newItemset(),
		policies: map[catalog.Name]*intentions.Policy{}, observed: map[string]time.Time{},
	}
}

func (t *policySets) putFacts(destination catalog.Name, facts intentions.Facts, put func(string, []byte, uint64)) {
	if facts.IsZero() {
		return
	}
	raw, revision := marshalAggregate(facts), t.revision()
	if shown := t.intentions[destination].get(itemFacts); shown != nil && bytes.Equal(shown.json, raw) {
		revision = min(revision, shown.revision)
	}
	put(itemFacts, raw, revision)
}

// marshalAggregate returns the JSON for an aggregated item, whose size no single resource's validation limits. An oversized item would
// terminate every stream that receives it, so no deny or revocation would reach those hosts.
func marshalAggregate(value any) []byte {
	raw, err := json.Marshal(value)
	switch {
	case err != nil:
		return unreadable
	case len(raw) > meshpb.MaxItem:
		return []byte(meshpb.TooLarge)
	default:
		return raw
	}
}

// itemAdmission is the key of the traffic.Admission, if any, in the intentions topic. It is there so that an
// agent that can't read it denies everything.
const itemAdmission = "admission"

func (t *policySets) putAdmission(destination catalog.Name, put func(string, []byte, uint64)) {
	rec, _ := state.ServicePolicies.Get(t.snapshot, destination)
	if rec.Err != nil && slices.ContainsFunc([]string{`"ext_authz"`, `"filters"`, `"tls_origination"`}, func(key string) bool { return bytes.Contains(rec.Raw, []byte(key)) }) {
		put(itemAdmission, unreadable, rec.Revision)
	} else if a := rec.Value.Admission(); !a.IsZero() {
		put(t.derived(t.intentions[destination], itemAdmission, a))
	}
}

// mayCall reports whether the source of an upstream gets the instances of its destination.
func (t *policySets) mayCall(sub *subscription) bool {
	policy, source := t.policy(sub.destination), t.identity(sub.source)
	if !policy.MayAllow(source) {
		return false
	}
	if !policy.Observes() {
		return true
	}
	// MayAllow ignores time. Callers admitted only by the namespace's observe mode lose the instances when it ends.
	reason := policy.Decide(intentions.Request{Source: source, Destination: sub.destination, Now: time.Now()}).Reason
	if reason == intentions.ReasonObserved {
		t.policyMu.Lock()
		defer t.policyMu.Unlock()
		t.observed[sub.destination.Namespace] = state.Facts(t.snapshot, sub.destination.Namespace).ObserveUntil
	}
	return reason != intentions.ReasonNoIntention
}

// fillIntentions publishes a destination's intentions, including unreadable ones. The agent can't read those either, so it denies just as this
// server does.
func (t *policySets) fillIntentions(destination catalog.Name) {
	t.intentions[destination].refill(t.revision(), func(put func(string, []byte, uint64)) {
		var all []intentions.Intention
		for key, rec := range t.snapshot.IntentionsFor(destination) {
			put(state.FormatIntentionKey(key), rec.Raw, rec.Revision)
			all = append(all, rec.Value)
		}
		facts := state.FactsOf(t.snapshot, destination, all...)
		for _, deny := range t.snapshot.ExtendedDenies(t.trustDomain, facts, all) {
			key := "datacenter/" + state.FormatIntentionKey(deny.From) + "/" + state.FormatIntentionKey(deny.Key)
			put(t.derived(t.intentions[destination], key, deny.Intention))
		}
		t.putFacts(destination, facts, put)
		t.putAdmission(destination, put)
		for p := range t.snapshot.UnreadableIntentions(destination) {
			put("unreadable/"+p.Key, unreadable, p.Revision)
		}
	})
}

// unreadable is a placeholder for an unreadable intention. It fails to decode as well.
var unreadable = []byte(`"unreadable"`)

// policy returns the compiled intentions of a destination at the snapshot. mu is
// held for reading at least.
func (t *policySets) policy(destination catalog.Name) *intentions.Policy {
	t.policyMu.Lock()
	defer t.policyMu.Unlock()
	if p, ok := t.policies[destination]; ok {
		return p
	}
	p, err := t.snapshot.Policy(t.trustDomain, destination)
	if err != nil {
		t.log.Error("denying all calls to a destination", slog.String("destination", destination.String()), slog.Any("error", err))
	}
	t.policies[destination] = p
	return p
}
