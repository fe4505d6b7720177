package plan

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// records are the items in a topic that belong to one service.
type records struct {
	view   View
	topic  view.Topic
	prefix string
}

func (r records) get(key string) ([]byte, bool) { return r.view.Get(r.topic, r.prefix+key) }

// service returns the name of the service that the records describe.
func (r records) service() string {
	if r.prefix == "" {
		return r.topic.Name
	}

	return strings.TrimSuffix(strings.TrimPrefix(r.prefix, "other/"), "/")
}

// about returns the records for the topic's own service, or for a service that it routes to.
func (r records) about(service catalog.Name) records {
	if r.prefix = ""; service.String() != r.topic.Name {
		r.prefix = "other/" + service.String() + "/"
	}
	return r
}

// inPeer returns the records for a peer mesh's service that the topic's own service sends calls to.
func (r records) inPeer(peer string, service catalog.Name) records {
	r.prefix = "peer/" + peer + "/" + service.String() + "/"
	return r
}

// specs returns the service, its policy and its route, and reports their problems once for each layout.
func (b *builder) specs(r records) traffic.Specs {
	s, done := b.read[r]
	if done {
		return s
	}

	s, problems := memo(b, "specs", r, readSpecs)
	b.problems = append(b.problems, problems...)
	b.read[r] = s
	b.unreadable[r] = len(problems) > 0

	return s
}

func readSpecs(b *builder, r records) (s traffic.Specs) {
	if shared := readImport(&builder{}, r); shared.Spec.Name != "" { // peerCluster reports an invalid one
		return shared.Specs()
	}
	if data, _ := r.get("service"); json.Unmarshal(data, &s.Service) != nil || s.Service.Validate() != nil {
		s.Service = catalog.Service{}
	}
	s.Policy, s.Route = readServicePolicy(b, r), spec[traffic.Route](b, r, "route")
	s.Policy.Roles = spec[traffic.Roles](b, r, itemRoles)
	readRolePeers(b, r, &s)
	readConnections(b, r, &s.Policy)
	if data, _ := r.get("route-status"); json.Unmarshal(data, &s.Status) != nil {
		s.Status = traffic.RouteStatus{}
	}
	s.Shift, s.Drill = overlay[traffic.Shift](b, r, "shift"), overlay[traffic.Injection](b, r, "drill")
	return s
}

// spec decodes a resource strictly, because dropping a condition unknown to this build would make a rule match too much.
func spec[T interface{ Validate() error }](b *builder, r records, key string) T {
	var v, none T
	data, ok := r.get(key)
	if !ok {
		return none
	}
	err := decodeStrictly(data, &v)
	if err == nil {
		err = v.Validate()
	}
	if err != nil {
		b.problem("traffic "+r.topic.Name, "cannot parse %s, so this host cannot call the service; this agent may be older than the servers: %v", r.prefix+key, err)
		return none
	}
	return v
}

// overlay decodes an override that the servers apply on top of a route or a policy. It returns nil if there is none.
func overlay[T any](b *builder, r records, key string) *T {
	var v *T
	if data, ok := r.get(key); ok {
		if err := json.Unmarshal(data, &v); err != nil {
			b.problem("traffic "+r.topic.Name, "cannot parse %s, so this host cannot call the service: %v", r.prefix+key, err)
			return nil
		}
	}
	return v
}

func decodeStrictly(data []byte, into any) error {
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	return d.Decode(into)
}

// callee adds the settings from a local service's policy and route that its own proxy enforces.
func (b *builder) callee(d catalog.Definition) {
	for _, port := range d.Ports {
		c, ok := b.specs(records{view: b.view, topic: view.Traffic(d.Ref())}).Callee(port.Name)
		p, served := b.policies[d.Ref()]
		if !ok || !served {
			continue
		}
		if p.Traffic == nil {
			p.Traffic = map[string]traffic.Callee{}
		}
		c.Rules = slices.Clone(c.Rules) // shareChecks modifies them
		p.Traffic[port.Name] = c
		b.policies[d.Ref()] = p
	}
}

// hasRuleLimits reports whether any rule of a plan's route has a rate limit.
func hasRuleLimits(p traffic.Plan) bool {
	return len(traffic.Route{Rules: p.Rules}.RateLimits()) > 0
}
