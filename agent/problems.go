package agent

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// problemInterval is how often the agent looks for problems of this host.
	problemInterval = time.Second
	// problemAge is how long a problem must last before it is reported, so that the restart
	// of a proxy costs no write.
	problemAge = 3 * time.Second
	// diskInterval is how often the agent tests whether it can save its state, with as many
	// bytes as a certificate has.
	diskInterval = 30 * time.Second
	diskFile     = "disk.test"
	diskBytes    = 4 << 10
	// reachInterval is how often the agent asks the proxies which instances they have ejected.
	reachInterval = 10 * time.Second
)

// reportProblems returns a function that reports the problems of this host to the servers.
func (h *host) reportProblems() func(context.Context) {
	var ages problemAges
	var reported []catalog.Problem
	return func(ctx context.Context) {
		now := time.Now()
		done := ifStuck(func() {
			all := problemList(reported)
			all.add(catalog.ProblemDisk, catalog.SeverityError, "", "the agent hangs, so what it says of this host is out of date → check the file systems of %s and %s", h.cfg.ServicesDir, h.cfg.DataDir)
			h.tellProblems(ctx, all)
		})
		found := h.findProblems()
		done()
		reported = ages.lasting(found, now)
		h.tellProblems(ctx, reported)
	}
}

// problemAges remembers since when the present problems have lasted.
type problemAges struct {
	since map[catalog.Problem]time.Time
}

// lasting returns those of the present problems that have lasted for problemAge.
func (a *problemAges) lasting(found []catalog.Problem, now time.Time) []catalog.Problem {
	before, lasting := a.since, []catalog.Problem{}
	a.since = map[catalog.Problem]time.Time{}
	for _, p := range found {
		key := p
		if p.Code == catalog.ProblemMeshPort || p.Code == catalog.ProblemUpstreamPort || p.Port != 0 {
			// The cause changes when the holder of the port is found, but it is the same problem.
			key.Text, _, _ = strings.Cut(p.Text, ": ")
		}
		first, known := before[key]
		if !known {
			first = now
		}
		a.since[key] = first
		if now.Sub(first) >= problemAge {
			lasting = append(lasting, p)
		}
	}
	return lasting
}

// tellProblems sends the problems of this host to the servers, if they have changed.
func (h *host) tellProblems(ctx context.Context, lasting []catalog.Problem) {
	lasting = catalog.TrimProblems(lasting)
	h.mu.Lock()
	same := slices.Equal(h.problems, lasting)
	h.problems = lasting
	h.mu.Unlock()
	if same {
		return
	}
	data, err := json.Marshal(lasting)
	if err != nil {
		h.log.ErrorContext(ctx, "what is broken here can't be told to the servers", slog.Any("error", err))
		return
	}
	if len(lasting) == 0 {
		data = nil
	}
	h.view.ReportProblems(data)
}

// testDisk finds out whether the state of this host can be saved, before that is needed.
func (h *host) testDisk(ctx context.Context) {
	content := make([]byte, diskBytes)
	_, _ = rand.Read(content) // never fails; a file system may compress zeros
	done := ifStuck(func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.diskError = fmt.Sprintf("the agent can't write to %s: the file system has not answered for %s", h.dir.Path(""), stuckAge)
	})
	err := h.dir.Write(diskFile, content)
	if err == nil {
		err = h.dir.Remove(diskFile)
	}
	done()
	text := ""
	if err != nil {
		cause := err
		if errno, ok := errors.AsType[syscall.Errno](err); ok {
			cause = errno // without the name of the temporary file, which differs each time
		}
		text = fmt.Sprintf("the agent can't write to %s: %v; its keys, certificates and policy would not survive a restart", h.dir.Path(""), cause)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if text != "" && h.diskError == "" {
		h.log.ErrorContext(ctx, "the state of this host can't be kept", slog.Any("error", err))
	}
	h.diskError = text
}

// findUnreachable asks the proxies which instances they have ejected. A proxy that is too old for
// the question doesn't answer.
func (h *host) findUnreachable(ctx context.Context) {
	answers, err := h.probeProxies(ctx, flow.Query{Want: flow.Unreachable})
	if err != nil {
		return // too many queries: it is asked again
	}
	var all []flow.Endpoint
	for _, a := range answers {
		all = slices.Concat(all, a.Unreachable, a.Failing)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.unreachable = all
}

// problemList collects problems.
type problemList []catalog.Problem

func (l *problemList) add(code catalog.ProblemCode, severity catalog.Severity, service, format string, args ...any) {
	*l = append(*l, catalog.Problem{Code: code, Severity: severity, Service: service, Text: fmt.Sprintf(format, args...)})
}

// findProblems returns what does not work on this host now.
func (h *host) findProblems() []catalog.Problem {
	var all problemList
	planned := h.proxy.State()
	h.mu.Lock()
	diskError := h.diskError
	h.mu.Unlock()
	if diskError != "" {
		all.add(catalog.ProblemDisk, catalog.SeverityError, "", "%s", diskError)
	}
	serves := slices.ContainsFunc(h.feed.Status(), func(p feed.ProxyStatus) bool { return p.State == feed.Active })
	if !serves && len(h.services.Definitions()) > 0 {
		all.add(catalog.ProblemProxyDown, catalog.SeverityDown, "", "%s", NoProxy(h.cfg.Proxy.Program))
	}
	if planned.Refused != "" {
		all.add(catalog.ProblemPlan, catalog.SeverityError, "", "the newest plan of the proxy can't be used, the one before stays in force: %s", planned.Refused)
	}
	if _, connected := h.view.Age(); connected { // before the first connection everything is missing
		for _, p := range planned.Problems {
			if !p.Waiting {
				all.add(catalog.ProblemPlan, catalog.SeverityWarning, sourceOf(p.Where), "left out of the plan: %s: %s", p.Where, p.What)
			}
		}
	}
	h.addFullView(&all, planned.Problems)
	for _, l := range h.proxy.Listeners() {
		switch {
		case l.Waiting == "" || l.Held:
		case strings.HasPrefix(l.Name, "relay/"):
			all = append(all, closedRelay(sourceOf(l.Name), l.Address, l.Waiting))
		case l.Name == plan.MeshListener:
			all.add(catalog.ProblemMeshPort, catalog.SeverityDown, "", "the mesh port %s can't be opened: %s", l.Address, l.Waiting)
		default:
			all.add(catalog.ProblemUpstreamPort, catalog.SeverityError, sourceOf(l.Name), "%s can't be opened for %s: %s", l.Address, cmp.Or(purposeOf(l.Name), l.Name), l.Waiting)
		}
	}
	h.addStuckProxies(&all)
	h.addSilentProxy(&all)
	h.addTurnedAway(&all)
	h.addSlowEnvoy(&all)
	h.addLostSockets(&all)
	h.addUnreachable(&all)
	h.addRefused(&all)
	h.addDNS(&all)
	all = append(all, h.identity.Problems()...)
	h.addDefinitions(&all)
	h.addSources(&all)
	all = append(all, h.telemetry.Problems()...)
	h.addCapture(&all)
	return all
}

// closedRelay is the problem of a mesh gateway that can't listen at an address.
func closedRelay(service, address, cause string) catalog.Problem {
	_, digits, _ := net.SplitHostPort(address)
	port, _ := strconv.ParseUint(digits, 10, 16) // without one, the text still says it
	return catalog.Problem{
		Code: catalog.ProblemPeer, Severity: catalog.SeverityError, Service: service, Port: uint16(port),
		Text: fmt.Sprintf("%s can't be opened for the mesh gateway: %s", address, cause),
	}
}

// addStuckProxies adds the proxies that owe the answer to a plan. The text has the plan that they
// run, so the problem only lasts for problemAge if they take none in that time.
func (h *host) addStuckProxies(all *problemList) {
	for _, p := range h.feed.Status() {
		if p.State == feed.Active && !p.Current && p.Refused == "" {
			all.add(catalog.ProblemPlan, catalog.SeverityError, "",
				"%s takes no new plan: process %d stays at plan %d → systemctl restart %[1]s", cmp.Or(p.Program, "mesh-proxy"), p.PID, p.Applied.Revision)
		}
	}
}

// purposeOf says what the listener of a service is for, by its name; "" for other names.
func purposeOf(listener string) string {
	switch kind, _, _ := strings.Cut(listener, "/"); kind {
	case "upstream":
		return "an upstream"
	case "gateway":
		return "a gateway"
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

// sourceOf returns the service that a listener is for, by its name KIND/NAMESPACE/SERVICE/…,
// "" if it has none.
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

// addUnreachable adds the instances that the servers take for healthy, but that this host
// has ejected.
func (h *host) addUnreachable(all *problemList) {
	h.mu.Lock()
	unreachable := h.unreachable
	h.mu.Unlock()
	if len(unreachable) == 0 {
		return
	}
	lost := h.lostNodes()
	for _, e := range unreachable {
		switch peer, node := catalog.CutPeer(e.Node); {
		case peer != "" && node == "":
			*all = append(*all, catalog.Problem{
				Code: catalog.ProblemPeer, Severity: catalog.SeverityError, Service: e.Service.String(), Peer: peer,
				Text: fmt.Sprintf("the mesh gateway has no link to peer %s: %s", peer, e.Cause),
			})
		case peer != "": // it says nothing about a service of that name here
			all.add(catalog.ProblemPeer, catalog.SeverityWarning, "", "%s is ejected: %s", catalog.WithPeer(peer, e.Service.Short()), e.Cause)
		case !lost[e.Node]:
			*all = append(*all, ejectionProblem(e))
		}
	}
}

func ejectionProblem(e flow.Endpoint) catalog.Problem {
	p := catalog.Problem{Service: e.Service.String(), Node: e.Node, Instance: e.Instance, Reason: e.Reason}
	if e.Reason == "" || e.Reason == string(balance.ConnectFailed) {
		p.Code, p.Severity = catalog.ProblemUnreachable, catalog.SeverityError
		p.Text = fmt.Sprintf("%s on node %s can't be reached at %s: %s", e.Service.Short(), e.Node, e.Address, cmp.Or(e.Cause, "no connection"))
	} else {
		p.Code, p.Severity = catalog.ProblemEjected, catalog.SeverityWarning
		p.Text = fmt.Sprintf("%s on node %s is ejected: %s", e.Service.Short(), e.Node, e.Cause)
	}
	if e.Instance != "" && e.Instance != e.Service.Name {
		p.Text += " (instance " + e.Instance + ")"
	}
	return p
}

// lostNodes returns the nodes, among those with upstreams of this host, whose lease the
// servers have ended.
func (h *host) lostNodes() map[string]bool {
	lost, snapshot := map[string]bool{}, h.view.Snapshot()
	for _, d := range h.services.Definitions() {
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

// addRefused adds refused registrations, and missing or old certificates.
func (h *host) addRefused(all *problemList) {
	synced := h.syncer.Status()
	unregistered := map[string]bool{}
	for _, r := range synced.Refusals {
		unregistered[r.Service] = true
		all.add(catalog.ProblemRegistration, catalog.SeverityError, r.Service, "instance %s is not registered: %s", r.Instance, r.Reason)
	}
	if synced.Error != "" && h.view.Status().Server != "" {
		all.add(catalog.ProblemRegistration, catalog.SeverityError, "", "the servers do not register what runs here: %s", synced.Error)
	}
	for _, l := range h.identity.Leaves().Faulty() {
		service := ""
		if l.ID.Namespace != "" {
			service = catalog.Name{Namespace: l.ID.Namespace, Name: l.ID.Name}.String()
		}
		switch expired := time.Now().After(l.NotAfter); {
		case unregistered[service]:
		case expired && service != "":
			all.add(catalog.ProblemCertificate, catalog.SeverityDown, service, "there is no valid certificate for %s: %s", l.ID, l.Error)
		default:
			all.add(catalog.ProblemCertificate, catalog.SeverityError, service, "the certificate of %s is not renewed: %s", l.ID, l.Error)
		}
	}
}

// addDefinitions adds the files whose newest version is not in force.
func (h *host) addDefinitions(all *problemList) {
	files, folder := h.registry.Faulty()
	if folder != "" {
		all.add(catalog.ProblemDefinition, catalog.SeverityError, "", "the folder of definitions can't be read: %s", folder)
	}
	for _, f := range files {
		service := ""
		if len(f.Services) == 1 {
			service = f.Services[0][:strings.LastIndexByte(f.Services[0], '/')]
		}
		for _, w := range f.Warnings {
			all.add(catalog.ProblemDefinition, catalog.SeverityWarning, service, "%s", w)
		}
		for _, p := range f.Problems {
			all.add(catalog.ProblemDefinition, catalog.SeverityError, service, "%s", p)
		}
	}
}

// addFullView tells that the parts of the plan which wait for a server do so in vain.
func (h *host) addFullView(all *problemList, planned []plan.Problem) {
	if h.view.Snapshot().Len() >= maxTopics && slices.ContainsFunc(planned, func(p plan.Problem) bool { return p.Waiting }) {
		all.add(catalog.ProblemPlan, catalog.SeverityError, "",
			"new services and upstreams don't work: a host has room for %d, where a service with ports counts twice; remove some, or move them to another host", maxTopics)
	}
}
