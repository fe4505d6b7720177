package problems

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

// findUnreachable asks the proxies which instances they have ejected.
func (r *Reporter) findUnreachable(ctx context.Context) {
	answers, err := r.probeProxies(ctx, flow.Query{Want: flow.Unreachable})
	if err != nil {
		return // too many queries; the next poll retries
	}
	var all []flow.Endpoint
	for _, a := range answers {
		all = slices.Concat(all, a.Unreachable, a.Failing)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.unreachable = all
	if len(all) > 0 || r.unanswered.Load() != nil {
		r.probeFailed.Announce()
	}
}

// Find returns the host's current problems.
func (r *Reporter) Find() []catalog.Problem {
	var all List
	planned := r.cfg.Planner.State()
	r.mu.Lock()
	diskError := r.diskError
	r.mu.Unlock()
	if diskError != "" {
		all.Add(catalog.ProblemDisk, "unwritable", catalog.SeverityError, "", "%s", diskError)
	}
	serves := slices.ContainsFunc(r.cfg.Proxies.Status(), func(p feed.ProxyStatus) bool { return p.State == feed.Active })
	// A host without services needs no proxy. But the servers keep a proxy's last report, so they must learn that it has stopped.
	if !serves && (len(r.cfg.Definitions()) > 0 || r.cfg.View.HasReportedProxy()) {
		all.Add(catalog.ProblemProxyDown, "detached", catalog.SeverityDown, "", "%s", NoProxy(r.cfg.ProxyProgram))
	}
	if planned.Refused != "" {
		all.Add(catalog.ProblemPlan, "invalid", catalog.SeverityError, "",
			"the latest proxy configuration is invalid, so the previous one remains in effect: %s", planned.Refused)
	}
	if _, connected := r.cfg.View.Age(); connected { // before the first connection everything is missing
		for _, p := range planned.Problems {
			if !p.Waiting {
				all = append(all, omitted(p))
			}
		}
	}
	r.addFullView(&all, planned.Problems)
	for _, l := range r.cfg.Planner.Listeners() {
		switch {
		case l.Waiting == "" || l.Held:
		case strings.HasPrefix(l.Name, "relay/"):
			all = append(all, closedRelay(sourceOf(l.Name), l.Address, l.Waiting))
		case l.Name == plan.MeshListener:
			all.Add(catalog.ProblemMeshPort, "listen-failed", catalog.SeverityDown, "",
				"cannot listen on the mesh port %s: %s", l.Address, l.Waiting)
		default:
			all.AddAbout(l.Name, catalog.ProblemUpstreamPort, "listen-failed", catalog.SeverityError, sourceOf(l.Name),
				"cannot listen on %s for %s: %s", l.Address, cmp.Or(purposeOf(l.Name), l.Name), l.Waiting)
		}
	}
	for _, p := range r.cfg.Proxies.Status() {
		all = append(all, p.Problems...)
	}
	all = append(all, r.cfg.Proxies.OldProcessProblems()...)
	r.addStuckProxies(&all)
	r.addSilentProxy(&all)
	r.addRejectedProxy(&all)
	r.addSlowEnvoy(&all)
	r.addLostSockets(&all)
	r.addUnreachable(&all)
	r.addRefused(&all)
	for _, find := range r.cfg.Others {
		all = append(all, find()...)
	}
	return all
}

// omitted returns the problem for something that was left out of the plan.
func omitted(p plan.Problem) catalog.Problem {
	problem := catalog.Problem{
		Code: catalog.ProblemPlan, Kind: "omitted", Subject: p.Subject(), Severity: catalog.SeverityWarning, Service: sourceOf(p.Where),
		Text: "omitted from the proxy configuration: " + p.Text(),
	}
	if !p.Missing.IsZero() {
		problem.Kind, problem.Subject = causes.UpstreamMissing, p.Missing.String()
	}

	return problem
}

// closedRelay returns the problem for a mesh gateway that can't listen on an address.
func closedRelay(service, address, cause string) catalog.Problem {
	_, digits, _ := net.SplitHostPort(address)
	port, _ := strconv.ParseUint(digits, 10, 16) // on failure, the text still includes the address
	return catalog.Problem{
		Code: catalog.ProblemPeer, Severity: catalog.SeverityError, Service: service, Port: uint16(port),
		Kind: "listen-failed", Subject: address,
		Text: fmt.Sprintf("cannot listen on %s for the mesh gateway: %s", address, cause),
	}
}

// addStuckProxies adds the proxies that haven't acknowledged a plan. The text includes their current
// revision, so the problem reaches problemAge only if they apply no plan in that time.
func (r *Reporter) addStuckProxies(all *List) {
	for _, p := range r.cfg.Proxies.Status() {
		if p.State == feed.Active && !p.Current && p.Refused == "" {
			all.Add(catalog.ProblemPlan, "proxy-stuck", catalog.SeverityError, "",
				"%s is not applying new configurations: process %d is stuck at revision %d → systemctl restart %[1]s", cmp.Or(p.Program, "mesh-proxy"), p.PID, p.Applied.Revision)
		}
	}
}

// purposeOf describes what a service's listener is for, based on its name. It returns "" for other listeners.
func purposeOf(listener string) string {
	switch kind, _, _ := strings.Cut(listener, "/"); kind {
	case "upstream":
		return "an upstream"
	case "gateway":
		return "an ingress gateway"
	case "relay":
		return "the mesh gateway"
	case "forward":
		return "a forward proxy"
	case "captured":
		return "capture"
	default:
		return ""
	}
}

// sourceOf returns the service in a listener name of the form KIND/NAMESPACE/SERVICE/…, or "" if there is none.
func sourceOf(listener string) string {
	parts := strings.Split(listener, "/")
	if len(parts) < 4 || purposeOf(listener) == "" {
		return ""
	}
	service, err := catalog.ParseName(parts[1] + "/" + parts[2])
	if err != nil {
		return "" // the servers would drop a problem with such a name
	}
	return service.String()
}

// addUnreachable adds the instances that the servers consider healthy but that this host has ejected.
func (r *Reporter) addUnreachable(all *List) {
	r.mu.Lock()
	unreachable := r.unreachable
	r.mu.Unlock()
	if len(unreachable) == 0 {
		return
	}
	lost := r.lostNodes()
	for _, e := range unreachable {
		switch peer, node := catalog.CutPeer(e.Node); {
		case peer != "" && node == "":
			*all = append(*all, catalog.Problem{
				Code: catalog.ProblemPeer, Severity: catalog.SeverityError, Service: e.Service.String(), Peer: peer,
				Kind: "disconnected", Subject: peer,
				Text: fmt.Sprintf("the mesh gateway has no connection to peer mesh %s: %s", peer, e.Cause),
			})
		case peer != "": // unrelated to any service of the same name in this mesh
			all.AddAbout(catalog.WithPeer(peer, e.Service.String()), catalog.ProblemPeer, "ejected", catalog.SeverityWarning, "",
				"%s is ejected: %s", catalog.WithPeer(peer, e.Service.Short()), e.Cause)
		case !lost[e.Node]:
			*all = append(*all, ejectionProblem(e))
		}
	}
}

func ejectionProblem(e flow.Endpoint) catalog.Problem {
	p := catalog.Problem{Service: e.Service.String(), Node: e.Node, Instance: e.Instance, Reason: e.Reason}
	if e.Reason == "" || e.Reason == string(balance.ConnectFailed) {
		p.Code, p.Severity = catalog.ProblemUnreachable, catalog.SeverityError
		p.Kind = catalog.ProblemKind(cmp.Or(e.Failure, flow.FailureOther))
		p.Text = fmt.Sprintf("%s on node %s is unreachable at %s: %s", e.Service.Short(), e.Node, e.Address, cmp.Or(e.Cause, "no connection"))
		if e.Failure == flow.FailureHandshake {
			p.Text = fmt.Sprintf("%s on node %s is ejected: %s", e.Service.Short(), e.Node, e.Cause)
		}
	} else {
		p.Code, p.Severity = catalog.ProblemEjected, catalog.SeverityWarning
		p.Kind = "requests-failed"
		p.Text = fmt.Sprintf("%s on node %s is ejected: %s", e.Service.Short(), e.Node, e.Cause)
	}
	if e.Instance != "" && e.Instance != e.Service.Name {
		p.Text += " (instance " + e.Instance + ")"
	}
	if e.Failure == flow.FailureHandshake {
		p.Text += " → " + causes.HandshakeAdvice
	}
	return p
}

// lostNodes returns the nodes that run this host's upstreams and have lost their lease.
func (r *Reporter) lostNodes() map[string]bool {
	lost, snapshot := map[string]bool{}, r.cfg.View.Snapshot()
	for _, d := range r.cfg.Definitions() {
		for _, u := range d.Upstreams {
			for key, data := range snapshot.Items(view.Upstream(d.Ref(), u.Ref())) {
				node, isLease := strings.CutPrefix(key, "lease/")
				var lease catalog.Lease
				if isLease && json.Unmarshal(data, &lease) == nil && lease.Lost {
					lost[node] = true
				}
			}
		}
	}
	return lost
}

// addRefused adds rejected registrations, and missing or expiring certificates.
func (r *Reporter) addRefused(all *List) {
	synced := r.cfg.Registration()
	unregistered := map[string]bool{}
	for _, refusal := range synced.Refusals {
		unregistered[refusal.Service] = true
		all.AddAbout(refusal.Instance, catalog.ProblemRegistration, "rejected", catalog.SeverityError, refusal.Service,
			"instance %s is not registered: %s", refusal.Instance, refusal.Reason)
	}
	if synced.Error != "" && r.cfg.View.Status().Server != "" {
		all.Add(catalog.ProblemRegistration, "sync-failed", catalog.SeverityError, "",
			"cannot register this host's services with the servers: %s", synced.Error)
	}
	for _, l := range r.cfg.FaultyLeaves() {
		service := ""
		if l.ID.Namespace != "" {
			service = catalog.Name{Namespace: l.ID.Namespace, Name: l.ID.Name}.String()
		}
		switch expired := time.Now().After(l.NotAfter); {
		case unregistered[service]:
		case expired && service != "":
			all.Add(catalog.ProblemCertificate, "missing", catalog.SeverityDown, service,
				"no valid certificate for %s: %s", l.ID, l.Error)
		default:
			all.Add(catalog.ProblemCertificate, "renewal-failed", catalog.SeverityError, service,
				"cannot renew the certificate for %s: %s", l.ID, l.Error)
		}
	}
}

// addFullView adds a problem if parts of the plan are waiting for topics that won't arrive because the topic limit has been reached.
func (r *Reporter) addFullView(all *List, planned []plan.Problem) {
	if r.cfg.View.Snapshot().Len() >= r.cfg.MaxTopics && slices.ContainsFunc(planned, func(p plan.Problem) bool { return p.Waiting }) {
		all.Add(catalog.ProblemPlan, "topic-limit", catalog.SeverityError, "",
			"cannot add more services or upstreams: the limit is %d per host, and a service with ports counts twice; remove some or move them to another host", r.cfg.MaxTopics)
	}
}
