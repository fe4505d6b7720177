package state

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// ErrQuota is wrapped when a write would take a namespace over a quota, or further over it.
var ErrQuota = errors.New("quota exceeded")

// A quota is one limit of a namespace.
type quota struct {
	// noun is what it counts, for messages.
	noun         string
	defaultLimit int
	// field returns the explicit limit, or nil.
	field func(*catalog.Quota) *int
	// shift converts the unit of the limit to the counter's.
	shift int
}

var (
	tableQuotas = withDefaultQuotas(tables, map[Kind]*quota{
		Services.Kind():        {noun: "services", defaultLimit: 20_000, field: func(q *catalog.Quota) *int { return q.Services }},
		Instances.Kind():       {noun: "instances", defaultLimit: 200_000, field: func(q *catalog.Quota) *int { return q.Instances }},
		Intentions.Kind():      {noun: "allow intentions", defaultLimit: 200_000, field: func(q *catalog.Quota) *int { return q.Intentions }},
		Routes.Kind():          {noun: "routes", defaultLimit: 20_000, field: func(q *catalog.Quota) *int { return q.Routes }},
		ServicePolicies.Kind(): {noun: "service policies", defaultLimit: 20_000, field: func(q *catalog.Quota) *int { return q.ServicePolicies }},
		Rollouts.Kind():        {noun: "rollouts", defaultLimit: 20_000, field: func(q *catalog.Quota) *int { return q.Rollouts }},
		Gateways.Kind():        {noun: "gateways", defaultLimit: 2_000, field: func(q *catalog.Quota) *int { return q.Gateways }},
		Exports.Kind():         {noun: "exports", defaultLimit: 20_000, field: func(q *catalog.Quota) *int { return q.Exports }},
	})
	// regexQuota counts KiB.
	regexQuota = &quota{noun: "MiB of compiled regular expressions", defaultLimit: 256, shift: 10, field: func(q *catalog.Quota) *int { return q.RegexMiB }}
	// denyQuota can't be lowered, so that no setting prevents a team from denying access.
	denyQuota = &quota{noun: "deny-only intentions", defaultLimit: 1_000_000, field: func(*catalog.Quota) *int { return nil }}
)

// withDefaultQuotas adds a fixed quota for each namespaced kind that has none, so that a new kind
// doesn't let one team fill the store.
func withDefaultQuotas(all []anyTable, quotas map[Kind]*quota) map[Kind]*quota {
	for _, t := range all {
		if t.needsQuota() && quotas[t.Kind()] == nil {
			quotas[t.Kind()] = &quota{noun: t.Kind().Public() + " resources", defaultLimit: 20_000, field: func(*catalog.Quota) *int { return nil }}
		}
	}
	return quotas
}

// quotaClaims has a counter for each namespace. Transactions that grow under a quota increment it, so two
// of them can't both take the last slot.
var quotaClaims = byName[uint64]("quota-claims")

// CheckQuotas returns an error that wraps ErrQuota if the pending writes increase a namespace's usage beyond its quota. Only the net effect
// counts, so a change that doesn't increase usage is never rejected.
func (tx *Tx) CheckQuotas() error {
	var delta usageDelta
	for key, w := range tx.writes {
		delta.replace(key, tx.base.lookup(key), w.entry)
	}
	claims := map[string]bool{}
	for _, c := range slices.SortedFunc(maps.Keys(delta.counters), func(a, b counter) int { return cmp.Compare(a.path(), b.path()) }) {
		if delta.counters[c] <= 0 || c.quota == intentionBytes || c.quota == nodeInstances {
			continue
		}
		namespace, _ := Namespaces.Get(tx.Peek(), c.namespace)
		explicit := c.quota.field(cmp.Or(namespace.Value.Quota, &catalog.Quota{}))
		limit, after := *cmp.Or(explicit, &c.quota.defaultLimit), tx.base.usage(c)+delta.counters[c]
		if after > limit<<c.quota.shift {
			return fmt.Errorf("%w: namespace %s would have %d %s, but its quota is %d",
				ErrQuota, c.namespace, (after-1)>>c.quota.shift+1, c.quota.noun, limit)
		}
		// Far below a default limit, writers needn't be serialized: a whole fleet may be registering.
		if explicit != nil || after > limit<<c.quota.shift/2 {
			claims[c.namespace] = true
		}
	}
	for _, namespace := range slices.Sorted(maps.Keys(claims)) {
		rec, _ := quotaClaims.Get(tx, namespace)
		if err := quotaClaims.Put(tx, namespace, rec.Value+1); err != nil {
			return err
		}
	}
	return nil
}

// DropQuotaClaims removes what CheckQuotas stored for a namespace that the transaction deletes.
func (tx *Tx) DropQuotaClaims(namespace string) {
	if _, stored := quotaClaims.Get(tx.base, namespace); stored {
		quotaClaims.Delete(tx, namespace)
	}
}
