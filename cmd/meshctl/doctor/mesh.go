package doctor

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// meshReport checks the whole mesh, as the servers know it.
func meshReport(ctx context.Context, api *client.Client) (report, error) {
	r := report{}
	st, err := api.Status(ctx)
	if err != nil {
		if servers, failed := api.Members(ctx); failed == nil { // it needs no leader
			r.members("", servers.Members)
		}
		return r, err
	}
	r.add(client.FactOK, "server %s %s, trust domain %s, revision %d", st.Server, st.Version, st.TrustDomain, st.Position.Revision)
	members, err := api.Members(ctx)
	if err != nil {
		return r, err
	}
	r.members(st.Server, members.Members)
	if len(st.Held) > 0 {
		r.add(client.FactFail, "%s", strings.ReplaceAll(heldText(st.Held), "\n", " "))
	}
	nodes, err := api.List(ctx, client.KindNode, client.Selection{})
	if err != nil {
		return r, err
	}
	for _, i := range nodes.Items {
		if err := r.node(i); err != nil {
			return r, err
		}
	}
	r.refusals(st.Proxies)
	services, err := api.List(ctx, client.KindService, client.Selection{})
	if err != nil {
		return r, err
	}
	for _, i := range services.Items {
		var spec catalog.Service
		var s client.ServiceStatus
		if err := cli.Decode(i, &spec, &s); err != nil {
			return r, err
		}
		r.service(i.Name, spec, s)
	}
	rules, err := api.List(ctx, client.KindIntention, client.Selection{})
	if err != nil && client.CodeOf(err) != client.CodePermission { // others may look at them
		return r, err
	}
	r.rules(rules.Items)
	return r, nil
}

// rules reports probable mistakes in intentions. A deny without effect is not noticed
// until it is needed.
func (r *report) rules(items []client.Item) {
	for _, i := range items {
		var one intentions.Intention
		if err := cli.Decode(i, &one, nil); err != nil {
			continue // it denies, and the server's log says so
		}
		for _, text := range one.Warnings() {
			r.add(client.FactWarn, "intention %s: %s", i.Name, text)
		}
	}
}

// service reports whether a service has healthy instances. Problems of hosts are reported
// with the hosts.
func (r *report) service(name string, spec catalog.Service, s client.ServiceStatus) {
	mark, note := client.FactOK, ""
	var on []string
	for _, p := range s.Problems {
		if p.Severity != catalog.SeverityWarning && !slices.Contains(on, p.On) {
			on = append(on, p.On)
		}
	}
	if len(on) > 0 {
		mark, note = client.FactWarn, "; something is broken on "+strings.Join(on, ", ")
	}
	switch {
	case len(spec.Ports) == 0:
		r.add(mark, "service %s: only calls others; instances: %d%s", name, s.Instances, note)
	case s.Instances == 0:
		r.add(client.FactWarn, "service %s has no instance%s", name, note)
	case s.Healthy > 0:
		if s.Healthy < s.Instances {
			mark, note = client.FactWarn, note+" → meshctl instances "+name+" -o wide"
		}
		r.add(mark, "service %s: %d of %d healthy%s", name, s.Healthy, s.Instances, note)
	default:
		r.add(client.FactFail, "service %s: none of %d instances is healthy%s → meshctl instances %s -o wide", name, s.Instances, note, name)
	}
}

// nodeReport checks one node, as the servers know it.
func nodeReport(ctx context.Context, api *client.Client, name string) (report, error) {
	r := report{}
	item, err := api.Get(ctx, client.Ref{Kind: client.KindNode, Parts: []string{name}})
	if err != nil {
		return r, err
	}
	st, err := api.Status(ctx)
	if err != nil {
		return r, err
	}
	if err := r.node(item); err != nil {
		return r, err
	}
	if err := r.aboutNode(ctx, api, name); err != nil {
		return r, err
	}
	var spec catalog.Node
	var node client.NodeStatus
	if err := cli.Decode(item, &spec, &node); err != nil {
		return r, err
	}
	if slices.Contains(st.Held, name) {
		r.add(client.FactFail, "it is silent and held, as more than half of all nodes are → meshctl node release, once you know that they are gone")
	}
	if node.Version != "" {
		mark := client.FactOK
		if node.Version != st.Version {
			mark = client.FactWarn
		}
		r.add(mark, "agent %s, server %s; mesh address %s", node.Version, st.Version, cmp.Or(node.Address, "-"))
	}
	if len(spec.Services) == 0 {
		r.add(client.FactWarn, "it may run no service → apply the node with services")
	} else {
		r.add(client.FactOK, "it may run %s", strings.Join(spec.Services, ", "))
	}
	if node.Drain {
		r.add(client.FactWarn, "it is drained → meshctl undrain %s", name)
	}
	proxies := slices.DeleteFunc(st.Proxies, func(p client.ProxyStatus) bool { return p.Node != name })
	for _, p := range proxies {
		if p.Refused == "" {
			r.add(client.FactOK, "proxy %s runs plan %d", p.Proxy, p.Position.Revision)
		}
	}
	r.refusals(proxies)
	told := slices.ContainsFunc(node.Problems, func(p catalog.Problem) bool { return p.Code == catalog.ProblemProxyDown })
	if len(proxies) == 0 && node.State == "connected" && !told {
		r.add(client.FactFail, "no proxy has reported → meshctl check on the node, or systemctl status mesh-proxy there")
	}
	return r, r.instancesOn(ctx, api, name)
}

// aboutNode reports the problems that other hosts have with a node.
func (r *report) aboutNode(ctx context.Context, api *client.Client, name string) error {
	nodes, err := api.List(ctx, client.KindNode, client.Selection{})
	if err != nil {
		return err
	}
	for _, i := range nodes.Items {
		var n client.NodeStatus
		if err := json.Unmarshal(i.Status, &n); err != nil {
			return err
		}
		for _, p := range n.Problems {
			if p.Node == name {
				r.add(markOf(p), "node %s says: %s", i.Name, p.Text)
			}
		}
	}
	return nil
}

// markOf returns the mark of a problem.
func markOf(p catalog.Problem) string {
	if p.Severity == catalog.SeverityWarning {
		return client.FactWarn
	}
	return client.FactFail
}

// node reports whether a node is connected, and its own problems.
func (r *report) node(i client.Item) error {
	var n client.NodeStatus
	if err := json.Unmarshal(i.Status, &n); err != nil {
		return err
	}
	switch n.State {
	case "connected":
		r.add(client.FactOK, "node %s connected, instances: %d", i.Name, n.Instances)
	case "stale":
		r.addLasting("node %s out of touch for %s; its instances are used last → meshctl check on the node, or its agent's log", i.Name, cli.Since(n.Since))
	case "left":
		r.add(client.FactWarn, "node %s has left, or was out of touch for too long → start its agent, or forget it: meshctl delete node %s", i.Name, i.Name)
	default:
		r.add(client.FactWarn, "node %s has never joined → meshctl token join --node %s", i.Name, i.Name)
	}
	for _, p := range n.Problems {
		r.add(markOf(p), "node %s: %s", i.Name, p.Text)
	}
	return nil
}

func (r *report) refusals(proxies []client.ProxyStatus) {
	for _, p := range proxies {
		if p.Refused != "" {
			r.add(client.FactFail, "proxy %s on node %s refuses its plan: %s", p.Proxy, p.Node, p.Refused)
		}
	}
}

// instancesOn reports the health of the instances on a node.
func (r *report) instancesOn(ctx context.Context, api *client.Client, node string) error {
	list, err := api.List(ctx, client.KindInstance, client.Selection{})
	if err != nil {
		return err
	}
	for _, i := range list.Items {
		if i.Ref.Parts[2] != node {
			continue
		}
		var st client.InstanceStatus
		if err := cli.Decode(i, &catalog.Instance{}, &st); err != nil {
			return err
		}
		mark, text := client.FactOK, fmt.Sprintf("instance %s is %s", i.Name, st.Health)
		if st.Down != "" {
			text += ", and serves nobody"
		}
		switch {
		case !st.Health.Usable(), st.Down != "":
			mark = client.FactFail
		case st.Health != catalog.HealthPassing, st.Drain:
			mark = client.FactWarn
		}
		if st.Drain {
			text += ", draining"
		}
		for _, c := range st.Checks {
			if c.Health != catalog.HealthPassing {
				text += fmt.Sprintf("; check %s: %s", c.Name, strings.TrimSpace(c.Output))
			}
		}
		r.add(mark, "%s", text)
	}
	return nil
}

// members reports the state of the servers. The one that answered is left out if it is well.
func (r *report) members(asked string, members []client.Member) {
	for _, m := range members {
		for _, text := range m.Broken {
			r.add(client.FactFail, "server %s: %s", m.Name, text)
		}
		switch {
		case m.Store != "":
			r.onStore(m)
		case m.Problem != "":
			r.add(client.FactFail, "server %s does not answer: %s → its log; if it is gone for good, meshctl operator raft remove %s", m.Name, m.Problem, m.Name)
		case m.State == client.StateDifferent:
			r.add(client.FactFail, "server %s has another state than the leader → stop it, move the folder store in its data_dir away, and start it", m.Name)
		case m.Contact > 0:
			r.add(client.FactFail, "server %s has had no leader for %s → check that the servers reach each other at port 7401", m.Name, m.Contact)
		case len(m.Strangers) > 0:
			r.add(client.FactFail, "server %s finds another cluster's state at %s → stop the one that is to give up its state, move the folder store in its data_dir away, and start it",
				m.Name, strings.Join(m.Strangers, "; "))
		case !m.Voter:
			r.add(client.FactOK, "server %s %s, has no vote", m.Name, m.Version)
		case m.Name != asked:
			r.add(client.FactOK, "server %s %s", m.Name, m.Version)
		}
	}
	if len(members) > 0 && !slices.ContainsFunc(members, func(m client.Member) bool { return m.Leader }) {
		if members[0].Store != "" {
			r.add(client.FactWarn, "no server leads: snapshots and clean-ups wait until one has the lock in %s", members[0].Store)
			return
		}
		r.add(client.FactFail, "no server leads: changes wait → start enough servers for a majority")
	}
}

// onStore reports a server whose state is in an external store. Broken tells of the store's outage.
func (r *report) onStore(m client.Member) {
	switch {
	case m.Problem != "":
		r.add(client.FactFail, "server %s does not answer: %s → its log, and port 7401; a dead one leaves the list by itself", m.Name, m.Problem)
	case m.Contact == 0:
		r.add(client.FactOK, "server %s %s, state in %s", m.Name, m.Version, m.Store)
	case len(m.Broken) == 0:
		r.add(client.FactFail, "server %s has not been in step with %s for %s → its log", m.Name, m.Store, m.Contact)
	}
}
