package consulimport

import (
	"encoding/json"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// A comparison evaluates requests against both Consul's rules and the mesh's.
type comparison struct {
	consul ruleSet
	mesh   mesh
	names  []catalog.Name // sorted
	now    time.Time
	// peer is the peer mesh of the callers, or "" for local callers.
	peer string
	// exported reports whether Consul lets the callers reach a service at all. If it is nil, they reach every service.
	exported func(catalog.Name) bool
}

func (r *Result) compare(specs []any) (*comparison, error) {
	m, err := indexMesh(slices.Concat(r.services, sortedNames(r.model.members)), specs)
	return &comparison{consul: r.rules, mesh: m, names: sortedNames(m.ports), now: time.Now()}, err
}

const trustDomain, peerTrustDomain = "verify.invalid", "peer.verify.invalid"

func identity(service catalog.Name) spiffe.ID {
	return spiffe.Service(trustDomain, service.Namespace, service.Name)
}

// callerIdentity returns the identity of a source among the compared callers.
func (c *comparison) callerIdentity(source catalog.Name) spiffe.ID {
	if c.peer == "" {
		return identity(source)
	}
	return spiffe.Service(peerTrustDomain, source.Namespace, source.Name)
}

// policy compiles a destination's mesh intentions for some sources. It also returns their rules, by source pattern.
func (c *comparison) policy(
	destination catalog.Name, sources []catalog.Name,
) (*intentions.Policy, map[catalog.Name][]intentions.Rule, error) {
	own, rules, labels := c.intentionsAt(destination, sources)
	facts := intentions.Facts{Labels: labels, ObserveUntil: c.mesh.observed[destination.Namespace]}
	if c.peer != "" {
		exported := slices.Contains(c.mesh.exportOf(destination).To, c.peer)
		facts.Peers = map[string]intentions.Peer{c.peer: {TrustDomain: peerTrustDomain, Exported: exported}}
	}
	policy, err := facts.Compile(trustDomain, destination, own)
	return policy, rules, err
}

// intentionsAt returns the mesh intentions for a destination that cover one of the sources, because there may be thousands of
// others. It also returns their rules by source pattern, and the sources' labels.
func (c *comparison) intentionsAt(
	destination catalog.Name, sources []catalog.Name,
) (own []intentions.Intention, rules map[catalog.Name][]intentions.Rule, labels map[string][]string) {
	rules, labels = map[catalog.Name][]intentions.Rule{}, map[string][]string{}
	for _, source := range sources {
		for _, pattern := range covering(source) {
			if _, seen := rules[pattern]; seen {
				continue
			}
			rules[pattern] = nil
			for _, to := range covering(destination) {
				for _, i := range c.mesh.intentions[to][pattern] {
					if peer, _ := catalog.CutPeer(i.Source); peer != c.peer && !strings.HasPrefix(i.Source, intentions.LabelPrefix) {
						continue
					}
					own, rules[pattern] = append(own, i), append(rules[pattern], i.Rules...)
				}
			}
			for _, m := range c.mesh.labels[pattern] {
				labels[m.label] = append(labels[m.label], m.written)
			}
		}
	}
	return own, rules, labels
}

// decide evaluates requests from sources to destination, and calls each with every decision, in the order of sources.
func (c *comparison) decide(destination catalog.Name, sources []catalog.Name, each func(Decision)) error {
	policy, rules, err := c.policy(destination, sources)
	if err != nil {
		return err
	}
	for _, source := range sources {
		theirs, patterns, requests := c.consul.find(pair{source, destination}), covering(source), []Request{{}}
		if ours := slices.Concat(rules[patterns[0]], rules[patterns[1]], rules[patterns[2]]); len(ours) > 0 || theirs != nil && len(theirs.permissions) > 0 {
			requests = probes(theirs, ours)
		}
		for _, port := range c.mesh.ports[destination] {
			for _, req := range requests {
				verdict := meshVerdict(policy, intentions.Request{
					Source: c.callerIdentity(source), Destination: destination, Port: port, Now: c.now, HTTP: req.http(),
				})
				d := Decision{
					Peer: c.peer, Source: source, Destination: destination, Port: port, Request: req, Consul: Deny, Mesh: verdict,
				}
				if c.exported == nil || c.exported(destination) {
					d.Consul = c.consul.decide(theirs, req)
				}
				each(d)
			}
		}
	}
	return nil
}

// A partition groups the sources that neither Consul nor the mesh distinguishes, so that only one source per group has to be
// evaluated. This keeps the work proportional to the number of intentions rather than the number of pairs.
type partition struct {
	// classes hold the sources that share a namespace, their labels, and equal intentions to wildcard destinations.
	classes [][]catalog.Name
	classOf map[catalog.Name]int
	// digests has the sum of each class's nameDigests.
	digests map[int]uint64
	// named maps each destination to the sources that its own intentions name. For that destination, they are evaluated apart from their class.
	named map[catalog.Name]map[catalog.Name]bool
}

func (c *comparison) partition() (*partition, error) {
	p := &partition{classOf: map[catalog.Name]int{}, named: map[catalog.Name]map[catalog.Name]bool{}}
	traits := map[catalog.Name][]string{}
	for key, i := range c.consul.intentions {
		if key.destination.Name != "*" {
			put(p.named, key.destination, key.source, true)
		} else { // such an intention has no permissions
			traits[key.source] = append(traits[key.source], fmt.Sprintln("consul", key.destination, i.allow, i.jwt))
		}
	}
	for destination, bySource := range c.mesh.intentions {
		for source, all := range bySource {
			if destination.Name != "*" {
				put(p.named, destination, source, true)
				continue
			}
			for _, i := range all {
				i.Source, i.Reason = strings.TrimSuffix(i.Source, source.Name), ""
				content, err := json.Marshal(i)
				if err != nil {
					return nil, err
				}
				traits[source] = append(traits[source], fmt.Sprintln("mesh", destination, string(content)))
			}
		}
	}
	index := map[string]int{}
	p.digests = map[int]uint64{}
	for _, name := range c.names {
		own := traits[name]
		for _, m := range c.mesh.labels[name] {
			own = append(own, fmt.Sprintln("label", m.label, strings.TrimSuffix(m.written, name.Name)))
		}
		slices.Sort(own)
		key := name.Namespace + "\n" + strings.Join(own, "")
		if _, known := index[key]; !known {
			index[key], p.classes = len(p.classes), append(p.classes, nil)
		}
		p.classOf[name], p.classes[index[key]] = index[key], append(p.classes[index[key]], name)
		p.digests[index[key]] += nameDigest(name)
	}
	return p, nil
}

// representatives returns the sources to evaluate, each with the number of sources that it represents. A source in
// named represents only itself.
func (p *partition) representatives(named map[catalog.Name]bool) map[catalog.Name]int {
	weights, left := map[catalog.Name]int{}, map[int]int{}
	for source := range named {
		if class, known := p.classOf[source]; known { // not a wildcard
			weights[source] = 1
			left[class]++
		}
	}
	for i, class := range p.classes {
		if at := slices.IndexFunc(class, func(source catalog.Name) bool { return !named[source] }); at >= 0 {
			weights[class[at]] = len(class) - left[i]
		}
	}
	return weights
}

// expand yields each representative's result for the sources that it represents: at most limit of them, in order.
func expand[T any](
	p *partition, named map[catalog.Name]bool, results map[catalog.Name]T, limit int,
) iter.Seq2[catalog.Name, T] {
	bySource := map[catalog.Name]T{}
	for representative, result := range results {
		bySource[representative] = result
		count := 0
		for _, source := range p.classes[p.classOf[representative]] {
			if named[representative] || count == limit {
				break
			}
			if !named[source] {
				bySource[source] = result
				count++
			}
		}
	}
	return func(yield func(catalog.Name, T) bool) {
		for i, source := range sortedNames(bySource) {
			if i == limit || !yield(source, bySource[source]) {
				return
			}
		}
	}
}
