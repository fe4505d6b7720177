package state

import (
	"strings"

	iradix "github.com/hashicorp/go-immutable-radix/v2"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/regex"
)

// indexUsage is the index prefix for counter values, which are ints. Like every index, it is derived and never stored.
const indexUsage = "\x00usage/"

// A counter identifies one namespace's usage of one quota.
type counter struct {
	namespace string
	quota     *quota
}

func (c counter) path() string { return indexUsage + c.namespace + "/" + c.quota.noun }

func (s *Snapshot) usage(c counter) int {
	n, _ := s.lookup(c.path()).(int)
	return n
}

// nodeInstances marks the counters that are kept for each node instead of each namespace.
var nodeInstances = &quota{noun: "instances on the node"}

// CountInstancesOn returns how many instances InstancesOn yields, without reading them.
func (s *Snapshot) CountInstancesOn(node string) int { return s.usage(counter{node, nodeInstances}) }

// A usageDelta adds up how some writes change the counters. The zero value is ready to use.
type usageDelta struct {
	counters map[counter]int
	costs    map[string]int // of regular expressions, which tend to repeat
}

// replace accounts for a write of a key. before and after are entries, or nil for none.
func (d *usageDelta) replace(key string, before, after any) {
	kind, rest, _ := strings.Cut(key, "/")
	if q := tableQuotas[Kind(kind)]; q != nil {
		d.add(counter{fair.Namespace(rest), q}, before, -1)
		d.add(counter{fair.Namespace(rest), q}, after, +1)
	}
}

func (d *usageDelta) add(c counter, record any, sign int) {
	e, exists := record.(interface{ spec() any })
	if !exists {
		return
	}
	if d.counters == nil {
		d.counters, d.costs = map[counter]int{}, map[string]int{}
	}
	if intention, ok := record.(*intentionEntry); ok {
		d.counters[sizeCounter(destinationOf(intention.key))] += sign * len(intention.Raw)
	}
	if instance, ok := record.(*entry[catalog.InstanceKey, catalog.Instance]); ok && instance.Err == nil {
		d.counters[counter{instance.key.Node, nodeInstances}] += sign
	}
	switch spec := e.spec().(type) {
	case *catalog.Instance, *catalog.Service: // the bulk of the state, and without expressions
		d.counters[c] += sign
		return
	case *intentions.Intention:
		if allowsNothing(spec) {
			c.quota = denyQuota
		}
	}
	d.counters[c] += sign
	for _, field := range regex.Fields(e.spec()) {
		if _, known := d.costs[field.Text]; !known {
			d.costs[field.Text] = regex.Cost(field.Text) >> 10
		}
		d.counters[counter{c.namespace, regexQuota}] += sign * d.costs[field.Text]
	}
}

func (e *entry[K, V]) spec() any { return &e.Value }

// allowsNothing reports whether an intention can only deny, now or once its observed change is enforced.
func allowsNothing(i *intentions.Intention) bool {
	denies := func(action intentions.Action, rules []intentions.Rule) bool {
		for _, rule := range rules {
			if rule.Action == intentions.Allow {
				return false
			}
		}
		return action != intentions.Allow
	}
	return len(i.Temporary) == 0 && denies(i.Action, i.Rules) && (i.Observe == nil || denies(i.Observe.Action, i.Observe.Rules))
}

func (d *usageDelta) applyTo(txn *iradix.Txn[any]) {
	for c, delta := range d.counters {
		if delta == 0 {
			continue
		}
		path := []byte(c.path())
		stored, _ := txn.Get(path)
		if n, _ := stored.(int); n+delta == 0 {
			txn.Delete(path)
		} else {
			txn.Insert(path, n+delta)
		}
	}
}
