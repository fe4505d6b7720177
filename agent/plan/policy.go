package plan

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// itemFacts is the key of an item in the intentions topic that is not itself an intention.
const itemFacts = "facts"

// policy returns a local service's policy for the layout, which may change the ports in its admission settings.
func (b *builder) policy(ref catalog.Name) proxy.Policy {
	p, problems := memo(b, "policy settings", ref, policySettings)
	b.problems = append(b.problems, problems...)

	p.Admission.Filters = slices.Clone(p.Admission.Filters)
	if p.Admission.ExtAuthz != nil {
		p.Admission.ExtAuthz = new(*p.Admission.ExtAuthz)
	}

	return p
}

// ServicePolicy returns the policy of one local service without building a plan. It ignores problems, which the plan reports.
func ServicePolicy(seen *view.Snapshot, trustDomain string, service catalog.Name) proxy.Policy {
	in := Inputs{TrustDomain: trustDomain, View: seen}
	g := newGraph(newSharedInputs(in, in))

	return valueOf[proxy.Policy](nodeFor(g, "policy", service, readPolicy))
}

// policySettings is like readPolicy, but omits what layout.policy fills in.
func policySettings(b *builder, ref catalog.Name) proxy.Policy {
	p, problems := memo(b, "policy", ref, readPolicy)
	b.problems = problems

	var none proxy.Policy
	p.Intentions, p.Observed, p.Facts = none.Intentions, none.Observed, none.Facts

	return p
}

// readPolicy returns the policy of a local service. Until a server has sent its intentions,
// it denies everything.
func readPolicy(b *builder, ref catalog.Name) proxy.Policy {
	where := "policy " + ref.String()
	closed := proxy.Policy{Service: ref, Intentions: []intentions.Intention{}}
	topic := view.Intentions(ref)
	if !b.view.Has(topic) {
		b.waiting(where, "denying all traffic until the servers send this service's intentions")
		return closed
	}
	p := closed
	if data, ok := (records{view: b.view, topic: topic}).get(itemFacts); ok {
		if view.TooLarge(data) {
			b.problem(where, "denying all traffic: the JWT keys and labels referenced by its intentions exceed 1 MiB; use fewer providers or labels")
			return closed
		}
		if err := decodeStrictly(data, &p.Facts); err != nil {
			b.problem(where, "denying all traffic: cannot parse the resources referenced by its intentions; this agent may be older than the servers: %v", err)
			return closed
		}
	}
	var err error
	if p.Admission, err = admission(b.view, ref); err != nil {
		b.problem(where, "denying all traffic: cannot parse ext_authz, filters or tls_origination; this agent may be older than the servers: %v", err)
		return closed
	}
	p.Admission.TLSOrigination = nil // it is in the inbounds
	for key, data := range b.view.Items(topic) {
		if key == itemFacts || key == itemAdmission {
			continue
		}
		one, err := readIntention(data)
		if err != nil {
			deny, ok := denyInstead(data)
			if !ok || deny.ValidateStored() != nil {
				b.problem(where, "denying all traffic: cannot parse intention %s or determine its source: %v", key, err)
				return closed
			}
			b.problem(where, "cannot parse intention %s, so its source is denied; this agent may be older than the servers: %v", key, err)
			one = deny
		}
		if part, ok := one.Enforced(); ok {
			p.Intentions = append(p.Intentions, part)
		}
		if part, ok := one.Observed(); ok {
			p.Observed = append(p.Observed, part)
		}
	}
	if _, err := p.Compile(b.in.TrustDomain); err != nil {
		b.problem(where, "denying all traffic: the intentions conflict: %v", err)
		return closed
	}
	return p
}

// readIntention decodes an intention strictly, because a field unknown to this build might be one that denies.
func readIntention(data []byte) (intentions.Intention, error) {
	var one intentions.Intention
	if err := decodeStrictly(data, &one); err != nil {
		return one, err
	}
	key, err := one.Key()
	if err != nil {
		return one, err
	}
	if err := one.ValidateStored(); err != nil {
		return one, fmt.Errorf("%w %s: %w", intentions.ErrInvalid, key, err)
	}
	return one, nil
}

// denyInstead returns a deny intention with the source and destination of one that can't be parsed, so
// that a less specific intention can't allow the traffic.
func denyInstead(data []byte) (intentions.Intention, bool) {
	var about struct {
		Source      string `json:"source"`
		Destination string `json:"destination"`
	}
	if err := json.Unmarshal(data, &about); err != nil || about.Source == "" || about.Destination == "" {
		return intentions.Intention{}, false
	}
	return intentions.Intention{Source: about.Source, Destination: about.Destination, Action: intentions.Deny}, true
}

// observedIntentions returns the observe-mode intentions in an upstream's "denied" item, or nil.
func observedIntentions(denied []byte) *intentions.Excerpt {
	var item struct {
		Observed *intentions.Excerpt `json:"observed"`
	}
	if json.Unmarshal(denied, &item) != nil {
		return nil
	}
	return item.Observed
}
