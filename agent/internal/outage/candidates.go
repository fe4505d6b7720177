package outage

import (
	"cmp"
	"encoding/json"
	"net/netip"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/readiness"
	"github.com/meshd/meshd/proxy"
)

// A target is everything that a probe needs.
type target struct {
	Service    catalog.Name `json:"service"`
	Address    string       `json:"address"`
	ServerName string       `json:"server_name"`
}

// A candidate is an instance in one topic that gets no traffic, for a reason that its own host can undo.
type candidate struct {
	topic view.Topic
	// prefix starts the keys of the service's items. It is empty for the topic's own service.
	prefix   string
	instance catalog.Instance
	raw      []byte
}

// findCandidates returns the instances that were last reported as unhealthy, or as drained or shut down by their own host.
func findCandidates(snapshot *view.Snapshot) (all []candidate) {
	for topic := range snapshot.Topics() {
		for key, raw := range snapshot.Items(topic) {
			prefix, rest := view.SplitKey(key)
			kind, id, _ := strings.Cut(rest, "/")

			eligible := kind == "returning" || kind == "instance" && onlyUnhealthy(snapshot, topic, prefix+"status/"+id)
			if !eligible {
				continue
			}

			c := candidate{topic: topic, prefix: prefix, raw: raw}
			if json.Unmarshal(raw, &c.instance) == nil && c.instance.Validate() == nil && len(c.instance.Ports) > 0 {
				all = append(all, c)
			}
		}
	}

	return all
}

// onlyUnhealthy is false for a drained instance, because only the servers know whether the drain is an operator's.
func onlyUnhealthy(snapshot *view.Snapshot, topic view.Topic, statusKey string) bool {
	var status catalog.InstanceStatus

	raw, _ := snapshot.Get(topic, statusKey)

	return json.Unmarshal(raw, &status) == nil && !status.Drain && !status.Health.Usable()
}

func (c candidate) target() target {
	i := c.instance
	name := proxy.ServerName(i.Ports[0].Name, readiness.ID(i.Node, i.ID), i.Service, i.Ref().Namespace)

	return target{Service: i.Ref(), Address: i.MeshAddress, ServerName: name}
}

// overlay returns an overlay that shows the ready candidates as healthy. It finds them again in each snapshot, so a deny, drain or
// removal takes effect as soon as it arrives.
func overlay(active bool, ready []target) view.Overlay {
	if !active {
		return nil
	}

	isReady := map[target]bool{}
	for _, t := range ready {
		isReady[t] = true
	}

	return func(reported *view.Snapshot) *view.Snapshot {
		edits := view.Edits{}
		restoreGateways(reported, edits)
		restoreImports(reported, edits)

		if len(ready) == 0 {
			return reported.With(edits)
		}

		for _, c := range findCandidates(reported) {
			if isReady[c.target()] {
				c.restore(reported, edits)
			}
		}

		return reported.With(edits)
	}
}

// restore adds the items that the servers would send if the instance registered as healthy.
func (c candidate) restore(reported *view.Snapshot, edits view.Edits) {
	id := c.instance.Node + "/" + c.instance.ID
	edits.Set(c.topic, c.prefix+"status/"+id, []byte(`{"health":"passing"}`))

	if _, ok := reported.Get(c.topic, c.prefix+"instance/"+id); ok {
		return
	}

	edits.Set(c.topic, c.prefix+"instance/"+id, c.raw)
	edits.Set(c.topic, c.prefix+"absent", nil)
	c.restoreListing(reported, edits)

	if _, ok := reported.Get(c.topic, c.prefix+"roles"); ok || c.hasSubsetRules(reported) {
		c.freezeRole(reported, edits)
	}
}

// hasSubsetRules reports whether the service's subsets may follow tags, which a restart can change like a role.
func (c candidate) hasSubsetRules(reported *view.Snapshot) bool {
	// A 0.7.0 server sends the rules only in the second item.
	for _, item := range []string{"policy", "full-policy"} {
		var policy struct {
			SubsetRules []json.RawMessage `json:"subset_rules"`
		}

		raw, _ := reported.Get(c.topic, c.prefix+item)
		if json.Unmarshal(raw, &policy) == nil && len(policy.SubsetRules) > 0 {
			return true
		}
	}

	return false
}

// freezeRole keeps a role or tag from before the shutdown from competing with a successor's. If the service has roles,
// the planner treats a returning node as stale only when it resolves them.
func (c candidate) freezeRole(reported *view.Snapshot, edits view.Edits) {
	var lease catalog.Lease

	key := c.prefix + "lease/" + c.instance.Node

	raw, _ := reported.Get(c.topic, key)
	if json.Unmarshal(raw, &lease) == nil && lease.Lost {
		return // the node's other instances haven't passed a probe, so they must stay stale
	}

	edits.Set(c.topic, key, []byte(`{"lost":true,"returning":true}`))
}

// restoreListing makes traffic capture recognize the instance at the addresses in its node's record.
func (c candidate) restoreListing(reported *view.Snapshot, edits view.Edits) {
	var addresses []netip.Addr

	raw, _ := reported.Get(view.Listed(), "node/"+c.instance.Node)
	if json.Unmarshal(raw, &addresses) != nil || c.instance.External != "" {
		return
	}

	var service catalog.Service

	raw, _ = reported.Get(c.topic, c.prefix+"service")
	if json.Unmarshal(raw, &service) != nil {
		return
	}

	ports := map[string][]netip.AddrPort{"@" + c.instance.Binding: nil}

	for _, port := range c.instance.Ports {
		declared, _ := service.Port(port.Name)
		if port.Alias || cmp.Or(port.Protocol, declared.Protocol) == catalog.ProtocolUDP {
			continue
		}

		for _, address := range addresses {
			ports[port.Name] = append(ports[port.Name], netip.AddrPortFrom(address, port.Port))
		}
	}

	raw, _ = json.Marshal(ports) // strings and addresses always encode
	edits.Set(view.Listed(), c.instance.Key().String(), raw)
}
