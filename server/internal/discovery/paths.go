package discovery

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/readiness"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
)

// A PathTester has hosts test the paths to a service, one hop at a time. See agent/internal/stages/DESIGN.md.
type PathTester struct {
	// Resolve returns the registered instance at the end of a path, or the reason that the path can't be tested.
	Resolve  func(client.CallPath) (instance catalog.Instance, reason string)
	Discover func(Query) (map[string]Response, error)
}

// Test returns one result for each path, in order.
func (t PathTester) Test(request client.PathTestRequest) (client.PathTest, error) {
	results := make([]client.TestedPath, len(request.Paths))
	links, lastHops := newProbeRound(request), newProbeRound(request)

	for i, path := range request.Paths {
		probe, reason := t.meshPortProbe(path)
		results[i] = client.TestedPath{CallPath: path, Verdict: client.VerdictNoEvidence, Hop: client.HopMeshPort, Reason: reason}

		if reason == "" {
			links.add(i, probe)
		}
	}

	if err := t.run(links); err != nil {
		return client.PathTest{}, err
	}

	// The last hop comes from the link's source address. After a failed link, the response only shows that the host is up.
	for i := range links.byPath {
		path := request.Paths[i]
		lastHop := observation.LastHopProbe{Instance: path.Instance, Dialed: path.Address, Link: links.result(i).Link}
		lastHops.add(i, observation.Probe{Node: path.To, LastHop: lastHop})
	}

	if err := t.run(lastHops); err != nil {
		return client.PathTest{}, err
	}

	for i := range links.byPath {
		judgePath(&results[i], links.result(i), lastHops.result(i), lastHops.responded(results[i].To))

		link := links.result(i).Link
		if link.To != results[i].Address.Addr() {
			results[i].Source = link.From
		}
	}

	return client.PathTest{Paths: results}, nil
}

func (t PathTester) meshPortProbe(path client.CallPath) (probe observation.Probe, reason string) {
	instance, reason := t.Resolve(path)
	hasPort := slices.ContainsFunc(instance.Ports, func(port catalog.InstancePort) bool { return port.Port == path.Address.Port() })

	switch {
	case reason != "":
		return probe, reason
	case !hasPort:
		return probe, fmt.Sprintf("the instance has no port %d", path.Address.Port())
	case path.Address.Addr().IsLoopback():
		return probe, "calls to localhost have no route through the mesh until the port closes"
	}

	name := proxy.ServerName(instance.Ports[0].Name, readiness.ID(instance.Node, instance.ID), instance.Service, instance.Ref().Namespace)

	return observation.Probe{Node: path.From, MeshPort: observation.MeshPortProbe{Address: instance.MeshAddress, ServerName: name}}, ""
}

func (t PathTester) run(round *probeRound) (err error) {
	if len(round.nodes) == 0 { // that would select all hosts
		return nil
	}

	round.responses, err = t.Discover(Query{Nodes: round.nodes, Test: &round.test})

	return err
}

// judgePath sets the verdict of a path that has no evidence so far.
func judgePath(path *client.TestedPath, link, lastHop observation.ProbeResult, destinationUp bool) {
	switch {
	case link.Failed && !destinationUp: // direct calls probably fail too
		path.Reason = lastHop.Reason
	case link.Failed:
		path.Verdict, path.Reason = client.VerdictBad, link.Reason
	case lastHop.Failed:
		path.Verdict, path.Hop, path.Reason = client.VerdictBad, client.HopApplication, lastHop.Reason
	case !link.Passed:
		path.Reason = link.Reason
	case !lastHop.Passed:
		path.Hop, path.Reason = client.HopApplication, lastHop.Reason
	default:
		path.Verdict, path.Hop = client.VerdictGood, ""
	}
}

// probeRound is the test of one hop of all paths. Paths that need the same probe share it.
type probeRound struct {
	test  observation.PathTest
	nodes []string
	// byPath maps the index of a path to the index of its probe.
	byPath    map[int]int
	responses map[string]Response
}

func newProbeRound(request client.PathTestRequest) *probeRound {
	test := observation.PathTest{Service: request.Service, PreserveDialedAddress: request.PreserveDialedAddress}

	return &probeRound{test: test, byPath: map[int]int{}}
}

func (r *probeRound) add(path int, probe observation.Probe) {
	if !slices.Contains(r.nodes, probe.Node) {
		r.nodes = append(r.nodes, probe.Node)
	}
	if !slices.Contains(r.test.Probes, probe) {
		r.test.Probes = append(r.test.Probes, probe)
	}

	r.byPath[path] = slices.Index(r.test.Probes, probe)
}

func (r *probeRound) responded(node string) bool {
	response, connected := r.responses[node]

	return connected && response.Unknown != Silent
}

// result returns a path's sanitized result. Only the host that had to run the probe can report it.
func (r *probeRound) result(path int) observation.ProbeResult {
	index := r.byPath[path]
	node := r.test.Probes[index].Node
	result, reported := r.responses[node].Report.Paths[index]

	switch {
	case reported:
		result.Reason = cleanText(result.Reason)
		result.Link = observation.Link{From: cleanIP(result.Link.From), To: cleanIP(result.Link.To)}
	case !r.responded(node):
		result.Reason = "node " + node + " is not responding"
	default:
		result.Reason = "node " + node + " could not run the test"
	}

	return result
}
