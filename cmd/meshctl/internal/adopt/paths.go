package adopt

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// maxPaths limits how many paths one step tests, because their number grows with callers times instances.
const maxPaths = 8 * client.MaxTestedPaths

// activeWindow is how long a caller counts as active after its last call.
const activeWindow = 5 * time.Minute

// testedPath is a path of a step with its result.
type testedPath struct {
	client.TestedPath
	// Used is set if the caller was seen to call this address, and the step redirects those calls or the caller is still active.
	// Other paths may be blocked on purpose, so they don't stop a step.
	Used bool `json:"used"`
}

func (p testedPath) blocks() bool { return p.Used && p.Verdict == client.VerdictBad }

// testPaths tests the paths that a step sends calls over, and refuses the step if one that is in use fails. See agent/internal/stages/DESIGN.md.
func (r *runner) testPaths(ctx context.Context, s *step) error {
	if s.backward() || !s.tightens() {
		return nil
	}

	s.listPaths(r.mesh, r.activeCallers(ctx, s))

	for batch := range slices.Chunk(s.Paths, client.MaxTestedPaths) {
		r.testBatch(ctx, s, batch)
	}
	if err := ctx.Err(); err != nil {
		return err
	}

	r.out.paths(s)

	for _, warning := range s.sourceChanges() {
		s.warnf("%s", warning)
		r.out.warn("%s", warning) // the step's other warnings are already printed
	}

	if !slices.ContainsFunc(s.Paths, testedPath.blocks) {
		return nil
	}

	s.Verdict = flow.Bad
	if r.force {
		return nil
	}

	s.Outcome = outcomeRefused

	return cli.Fail(cli.ExitDenied, "%s stays at %s: its callers could not reach it through the mesh\n  → unblock those paths, then retry: %s\n%s",
		s.Service.Short(), s.From, r.sameCommand(nil), "  → the test runs as root: use --force if a firewall admits only the proxy's user")
}

// activeCallers returns a function that reports whether a call's source has recently called the step's service. Discovery describes only
// direct connections, so calls through the mesh come from the traffic history.
func (r *runner) activeCallers(ctx context.Context, s *step) func(plannedCall) bool {
	report, err := r.api.Flows(ctx, flow.Window{Destination: s.Service.String(), Since: time.Now().Add(-activeWindow)})
	meshed := trafficByCaller(report, nil)

	return func(call plannedCall) bool {
		if err != nil {
			return true // missing data doesn't show that the caller has stopped
		}

		traffic := meshed[call.Source.Service]

		return call.Open > 0 || call.Idle.Std() < activeWindow || traffic.flow.Open > 0 || !traffic.idle()
	}
}

// redirects reports whether the step changes the route of a call that will go through the mesh.
func (s *step) redirects(call plannedCall) bool {
	return !throughMesh(call.before) || s.changesDialed()
}

func throughMesh(path directcall.Path) bool {
	return path == directcall.Meshed || path == directcall.Filtered
}

// listPaths sets the paths from each approved caller's host to each instance. The ones that are in use come first.
func (s *step) listPaths(m *mesh, active func(plannedCall) bool) {
	calls := filter(s.calls, func(call plannedCall) bool { return throughMesh(call.after) })
	listed := map[client.CallPath]bool{}

	add := func(call plannedCall, to client.DiscoveredWorkload, address netip.AddrPort, used bool) {
		path := client.CallPath{Caller: call.Source.Service, From: call.Source.Node, To: to.Node, Instance: to.Instance, Address: address}

		switch {
		case listed[path]:
		case len(s.Paths) == maxPaths:
			s.PathsTruncated = true
		default:
			listed[path] = true
			s.Paths = append(s.Paths, testedPath{TestedPath: client.TestedPath{CallPath: path}, Used: used})
		}
	}

	inUse := filter(calls, func(call plannedCall) bool { return s.redirects(call) || active(call) })

	for i, call := range slices.Concat(inUse, calls) {
		workload, _ := directcall.DestinationOf(call.DirectCall, m.Workloads)
		add(call, workload, call.To, i < len(inUse))
	}

	for _, workload := range m.workloadsOf(s.Service) {
		for _, port := range workload.Ports {
			adopted := slices.IndexFunc(port.Addresses, func(address netip.AddrPort) bool {
				_, ok := directcall.FindAddress(s.after, address)
				return ok
			})
			if !workload.Adoptable || adopted < 0 {
				continue
			}

			for _, call := range calls {
				if call.Port == port.Name && call.Destination.Node != workload.Node && !call.To.Addr().IsLoopback() {
					add(call, workload, port.Addresses[adopted], false)
				}
			}
		}
	}
}

// testBatch fills in the results of some paths. A test that can't run is no evidence, and doesn't stop the step.
func (r *runner) testBatch(ctx context.Context, s *step, paths []testedPath) {
	defer r.app.Progress("Testing the paths to %s", s.Service.Short())()

	request := client.PathTestRequest{Service: s.Service, PreserveDialedAddress: s.after.PreserveDialedAddress}
	for _, path := range paths {
		request.Paths = append(request.Paths, path.CallPath)
	}

	response, err := r.api.TestPaths(ctx, request)

	reason := "the servers returned no result"
	if err != nil {
		reason = err.Error()
	}

	for i := range paths {
		if i < len(response.Paths) {
			paths[i].TestedPath = response.Paths[i]
		} else {
			paths[i].Verdict, paths[i].Reason = client.VerdictNoEvidence, reason
		}
	}
}

// sourceChanges returns a warning for each host whose calls the step moves to another source address. A host with several networks
// chooses that address by route, and the application sees the one that leads to the mesh port.
func (s *step) sourceChanges() []string {
	type route struct {
		node string
		to   netip.AddrPort
	}

	sources := map[route]netip.Addr{}
	for _, path := range s.Paths {
		if path.Source.IsValid() && path.From != path.To {
			sources[route{path.From, path.Address}] = path.Source
		}
	}

	var warnings []string
	for _, call := range s.calls {
		source, known := sources[route{call.Source.Node, call.To}]
		if !known || !call.From.IsValid() || call.From == source || !throughMesh(call.after) || !s.redirects(call) {
			continue
		}

		warnings = append(warnings, fmt.Sprintf("Calls from %s will come from %s instead of %s, because the mesh uses another network: "+
			"if %s grants access by address, allow the new one first", call.Source.Node, source, call.From, s.Service.Short()))
	}

	return sortedSet(warnings)
}

// pathFinding is a result that several paths can share.
type pathFinding struct {
	verdict, hop, reason string
	// node is the destination of a failed path.
	node   string
	blocks bool
}

func (p *printer) paths(s *step) {
	routes := map[pathFinding][]string{}

	for _, path := range s.Paths {
		finding := pathFinding{verdict: path.Verdict, hop: path.Hop, reason: path.Reason, blocks: path.blocks()}
		if path.Verdict == client.VerdictBad {
			finding.node = path.To
		}

		routes[finding] = append(routes[finding], fmt.Sprintf("%s on %s → %s", path.Caller.Short(), path.From, path.Address))
	}

	findings := slices.SortedFunc(maps.Keys(routes), func(a, b pathFinding) int {
		return cmp.Or(cmp.Compare(a.verdict, b.verdict), cmp.Compare(routes[a][0], routes[b][0]))
	})
	for _, finding := range findings {
		p.pathFinding(finding, summarize(routes[finding]))
	}

	if s.PathsTruncated {
		p.noEvidence("Only the first %d paths were tested", maxPaths)
	}
}

func (p *printer) pathFinding(f pathFinding, routes string) {
	switch {
	case f.verdict == client.VerdictGood:
		p.good("Tested the mesh port and the last hop, but not the application: %s", routes)
	case f.verdict == client.VerdictBad:
		p.blockedPath(f, routes)
	case f.hop == client.HopApplication:
		p.noEvidence("The mesh port responds, but there is no evidence for the last hop of %s: %s", routes, f.reason)
	default:
		p.noEvidence("No evidence for %s: %s", routes, f.reason)
	}
}

func (p *printer) blockedPath(f pathFinding, routes string) {
	hop, remedy := "mesh port", "Open that port to the callers' hosts, in the firewall of "+f.node+" and in any firewall between them."
	if f.hop == client.HopApplication {
		hop, remedy = "last hop", "The proxy connects to the application this way. Make the firewall of "+f.node+" accept it on lo."
	}

	if f.blocks {
		p.bad("Blocked at the %s on %s: %s: %s", hop, f.node, routes, f.reason)
	} else {
		p.warn("Blocked at the %s on %s, but not in use: %s: %s", hop, f.node, routes, f.reason)
	}

	p.line("   %s", remedy)
}
