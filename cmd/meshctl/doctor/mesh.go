package doctor

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// meshReport checks the whole mesh, using the servers' data. A token with limited access checks only what it can read.
func meshReport(ctx context.Context, api *client.Client) (report, error) {
	r := report{Covered: "reported status and alerts, not individual calls"}
	st, err := api.Status(ctx)
	partial := client.CodeOf(err) == client.CodePermission
	switch {
	case partial:
		r.addUnobserved(client.FactWarn, "skipped servers, proxies, and other teams' resources: your token does not have permission to read them")
	case err != nil:
		if servers, failed := api.Members(ctx); failed == nil { // this works without a leader
			r.found(diagnosis.Servers("", servers.Members))
			r.addAlerts(r.readAlerts(ctx, api)) // and so does this
		}
		return r, err
	default:
		r.add(client.FactOK, "server %s %s, trust domain %s, revision %d", st.Server, st.Version, st.TrustDomain, st.Position.Revision)
		members, err := api.Members(ctx)
		if err != nil {
			return r, err
		}
		r.found(diagnosis.Servers(st.Server, members.Members))
		r.serverClocks(members.Members)
		r.found(diagnosis.Held(st.Held))
	}
	nodes, err := api.List(ctx, client.KindNode, client.Selection{})
	if err != nil && (!partial || client.CodeOf(err) != client.CodePermission) {
		return r, err
	}
	for _, i := range nodes.Items {
		if err := r.node(i); err != nil {
			return r, err
		}
	}
	if !partial {
		if err := r.nodeHostChecks(nodes.Items, st); err != nil {
			return r, err
		}
	}
	r.found(diagnosis.Proxies(st.Proxies))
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
		r.found(diagnosis.Service(spec, s))
	}
	rules, err := api.List(ctx, client.KindIntention, client.Selection{})
	if err != nil && client.CodeOf(err) != client.CodePermission { // skip intentions if the token can't read them
		return r, err
	}
	r.rules(rules.Items)
	if err := r.adoptions(ctx, api, nodes.Items); err != nil {
		return r, err
	}
	if err := r.datacenters(nodes.Items); err != nil {
		return r, err
	}
	r.danglingReferences(ctx, api)
	r.intentionDifferences(ctx, api)
	r.addAlerts(r.readAlerts(ctx, api))
	return r, nil
}

// readAlerts returns the active alerts, including acknowledged and silenced ones. If it can't read them, it says so in the report.
func (r *report) readAlerts(ctx context.Context, api *client.Client) []client.Alert {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second) // alerts wait for unresponsive hosts
	defer cancel()

	all, err := api.Alerts(ctx)
	if err != nil {
		r.addUnobserved(client.FactWarn, "cannot read the active alerts: %v", err)
	}

	return all.Alerts
}

// addAlerts makes the report agree with the alerts: it lists every root cause first, and marks its own findings that are symptoms.
// Alerts don't affect the exit code, which scripts wait on, so they are warnings in a report that passes.
func (r *report) addAlerts(alerts []client.Alert) {
	var causes []client.Fact
	for _, incident := range diagnosis.Incidents(alerts) {
		fact := client.Fact{Mark: client.FactWarn, Text: alertLine(incident.Cause)}
		if i, ok := r.byID[incident.Cause.ID]; ok {
			fact, r.Facts[i] = r.Facts[i], client.Fact{}
		} else if r.Failed {
			fact.Mark = incident.Severity()
		}
		causes = append(causes, fact)
		for _, symptom := range incident.Symptoms {
			if i, ok := r.byID[symptom.ID]; ok {
				r.Facts[i].Text += " (a symptom of " + incident.Cause.ID + ")"
			}
		}
	}
	r.Facts, r.byID = slices.DeleteFunc(append(causes, r.Facts...), func(f client.Fact) bool { return f.Mark == "" }), nil
}

// alertLine describes a root cause that only the servers' alerts know about.
func alertLine(alert client.Alert) string {
	line := alert.Summary
	if alert.Cause != "" {
		line += ": " + alert.Cause
	}

	if alert.Remedy != "" && concernsCredential(alert.Code) {
		line += "; " + alert.Remedy
	}

	return line + " → meshctl alerts"
}

// concernsCredential reports whether alerts with a code can be due to a rejected credential.
func concernsCredential(code string) bool {
	return slices.Contains([]string{
		causes.CredentialRejected, "delivery", "gateway_certificate",
		"host_rejected", "join_rejected", "peer", "token_expiring",
	}, code)
}

// addNodeAlerts adds every incident that involves a node or a whole service that it runs, even if the root cause is elsewhere. It only
// counts the other alerts.
func (r *report) addNodeAlerts(node string, services map[string]bool, alerts []client.Alert) {
	onNode := func(alert client.Alert) bool {
		return alert.Node == node || alert.Node == "" && (services[alert.Service] || services[alert.Source])
	}

	var involved []client.Alert

	for _, incident := range diagnosis.Incidents(alerts) {
		if members := append([]client.Alert{incident.Cause}, incident.Symptoms...); slices.ContainsFunc(members, onNode) {
			involved = append(involved, members...)
		}
	}

	r.addAlerts(involved)

	if others := len(alerts) - len(involved); others > 0 {
		elsewhere := client.Alert{Summary: fmt.Sprintf("active alerts elsewhere in the mesh: %d", others)}
		r.Caveat = &client.Fact{Mark: client.FactWarn, Text: alertLine(elsewhere)}
	}
}

// rules reports probable mistakes in intentions.
func (r *report) rules(items []client.Item) {
	for _, i := range items {
		var one intentions.Intention
		if err := cli.Decode(i, &one, nil); err != nil {
			continue // an invalid intention denies, and the server logs it
		}
		r.found(diagnosis.Intention(i.Name, one))
	}
}

// nodeReport checks one node, using the servers' data.
func nodeReport(ctx context.Context, api *client.Client, name string) (report, error) {
	r := report{Covered: "this node's reported status and alerts, not individual calls"}
	item, err := api.Get(ctx, client.Ref{Kind: client.KindNode, Parts: []string{name}})
	if err != nil {
		err = r.withRejectedHost(ctx, api, name, err)
		return r, err
	}
	st, err := api.Status(ctx)
	if err != nil {
		return r, err
	}
	if err := r.node(item); err != nil {
		return r, err
	}
	if err := r.nodeHostChecks([]client.Item{item}, st); err != nil {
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
		r.add(client.FactFail, "the node is quarantined because more than half of all nodes stopped responding → if they are really down, run meshctl node release")
	}
	if node.Version != "" {
		mark := client.FactOK
		if node.Version != st.Version {
			mark = client.FactWarn
		}
		r.add(mark, "agent %s, server %s; mesh address %s", node.Version, st.Version, cmp.Or(node.Address, "-"))
	}
	if len(spec.Services) == 0 {
		r.add(client.FactWarn, "the node is not allowed to run any services → %s", shell.Command("meshctl nodes allow %s SERVICE", name))
	} else {
		r.add(client.FactOK, "the node is allowed to run %s", strings.Join(spec.Services, ", "))
	}
	if node.Drain {
		r.add(client.FactWarn, "the node is drained → %s", shell.Command("meshctl undrain %s", name))
	}
	proxies := slices.DeleteFunc(st.Proxies, func(p client.ProxyStatus) bool { return p.Node != name })
	for _, p := range proxies {
		switch {
		case p.Refused != "" || p.Mismatch != "": // diagnosis.Proxies reports it
		case p.Behind:
			r.add(client.FactWarn, "proxy %s is behind: still running configuration %d", p.Proxy, p.Position.Revision)
		case !p.Connected:
			r.addUnobserved(client.FactOK, "proxy %s was running configuration %d when its node was last reachable", p.Proxy, p.Position.Revision)
		default:
			r.add(client.FactOK, "proxy %s is running configuration %d", p.Proxy, p.Position.Revision)
		}
	}
	r.found(diagnosis.Proxies(proxies))
	told := slices.ContainsFunc(node.Problems, func(p catalog.Problem) bool { return p.Code == catalog.ProblemProxyDown })
	if len(proxies) == 0 && node.State == "connected" && !told {
		r.add(client.FactFail, "no proxy has reported its status → on that host, run meshctl check or systemctl status mesh-proxy")
	}
	services, err := r.instancesOn(ctx, api, name)
	if err != nil {
		return r, err
	}
	r.addNodeAlerts(name, services, r.readAlerts(ctx, api))
	return r, nil
}

// withRejectedHost adds to the error for a missing node that the servers reject its host, if they do.
func (r *report) withRejectedHost(ctx context.Context, api *client.Client, node string, err error) error {
	if client.CodeOf(err) != client.CodeNotFound {
		return err
	}

	for _, alert := range r.readAlerts(ctx, api) {
		if alert.Node == node && (alert.Code == diagnosis.CodeHostRejected || alert.Code == diagnosis.CodeJoinRejected) {
			return &client.Error{Code: client.CodeNotFound, Message: alert.Summary + ": " + alert.Cause, Next: alert.Remedy}
		}
	}

	return err
}

// aboutNode adds the problems that hosts have reported about the named node.
func (r *report) aboutNode(ctx context.Context, api *client.Client, name string) error {
	nodes, err := cli.ListReferring(ctx, api, client.KindNode, []string{"node/" + name})
	if err != nil {
		return err
	}
	for _, i := range nodes {
		var n client.NodeStatus
		if err := json.Unmarshal(i.Status, &n); err != nil {
			return err
		}
		for _, p := range n.Problems {
			if p.Node == name {
				r.add(diagnosis.Mark(p), "node %s reports: %s", i.Name, p.Text)
			}
		}
	}
	return nil
}

// node adds a node's connection state and its own problems to the report.
func (r *report) node(i client.Item) error {
	var n client.NodeStatus
	if err := json.Unmarshal(i.Status, &n); err != nil {
		return err
	}
	r.found(diagnosis.Node(i.Name, n, time.Now()))
	r.warnOfUpgrade(i.Name, n.OldProxies, shell.Command("meshctl proxy close-old --node %s", i.Name))
	return nil
}

// instancesOn reports the health of the instances on a node, and returns their services as "namespace/name".
func (r *report) instancesOn(ctx context.Context, api *client.Client, node string) (map[string]bool, error) {
	list, err := api.List(ctx, client.KindInstance, client.Selection{Node: node})
	if err != nil {
		return nil, err
	}
	services := map[string]bool{}
	for _, i := range list.Items {
		services[i.Ref.Parts[0]+"/"+i.Ref.Parts[1]] = true
		var spec catalog.Instance
		var st client.InstanceStatus
		if err := cli.Decode(i, &spec, &st); err != nil {
			return nil, err
		}
		mark, text := client.FactOK, fmt.Sprintf("instance %s is %s", i.Name, st.Health)

		undrained := st
		undrained.Drain = false // a drain must not hide a failure
		state := availability.StateOf(undrained)

		if state == availability.Down {
			text += ", but cannot serve traffic"
		}
		switch {
		case !state.Routable():
			mark = client.FactFail
		case st.Health != catalog.HealthPassing, st.Drain, spec.Tenancy.Excluded:
			mark = client.FactWarn
		}
		if spec.Tenancy.Excluded {
			text += ", excluded (name conflict)"
		}
		if st.Drain {
			text += ", draining"
		}
		for _, c := range st.Checks {
			if c.Health != catalog.HealthPassing {
				text += fmt.Sprintf("; check %s: %s", c.Name, strings.TrimSpace(c.Output))
			}
		}
		if mark == client.FactOK && state == availability.Fallback {
			r.addUnobserved(mark, "instance %s was passing when its node was last reachable", i.Name)
			continue
		}
		r.addInstance(mark, text, len(st.Checks))
	}
	return services, nil
}
