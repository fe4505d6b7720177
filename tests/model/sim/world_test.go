package sim_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/model/sim"
)

// fleetSize is large enough for a quarantine, which needs more than five nodes.
const fleetSize = 7

// Each host runs one of the main services for its whole life, and the optional one is deployed and removed at random.
const optionalService = "cache"

var (
	mainServices = []string{"web", "api", "db"}
	appPorts     = map[string]uint16{"web": 8001, "api": 8002, "db": 8003, optionalService: 8004}

	webToAPI = sim.Route{Source: "web", Destination: "api"}
	apiToDB  = sim.Route{Source: "api", Destination: "db"}
	routes   = []sim.Route{webToAPI, apiToDB, {Source: "api", Destination: optionalService}}
)

// world is a simulated mesh, together with what its operator believes about it. The invariants compare the two.
type world struct {
	*sim.Mesh

	t      *testing.T
	random *rand.Rand

	nodes    []*node
	lastNode *node // the subject of the latest operation
	// outsiders are hosts that no longer belong to the mesh, but keep running.
	outsiders  []*host
	intentions map[sim.Route]intentions.Action
	snapshots  []snapshot
	// revokedLeaves are the certificates that were revoked individually, or by deleting their node.
	revokedLeaves []*ca.Leaf
	// generations lists the store's generations so far. Each restore adds one.
	generations []string
}

// node is a node name, which different hosts may hold over time.
type node struct {
	name, service string
	host          *host // nil if no host should be able to use the name
	exists        bool  // the servers have a record for it
	revoked       bool
	// pruned is the host that returns if the node is applied to its set again.
	pruned *host
	// leakedToken is an unused join token from before the revocation.
	leakedToken string
}

// host is a machine, together with what it is expected to do.
type host struct {
	*sim.Host

	// apps has an entry for each defined service, which is true if its application is running.
	apps map[string]bool
	// registered is set while the servers are certain to list the main service, so that --wait has to include this host.
	registered bool
	revoked    bool
	monitor    *monitor
}

// newWorld starts three servers and some hosts, allows all routes, takes a snapshot, and waits until calls work.
func newWorld(t *testing.T, mesh *sim.Mesh, seed uint64, hosts int) *world {
	t.Helper()

	w := &world{Mesh: mesh, t: t, random: rand.New(rand.NewPCG(seed, 0)), intentions: map[sim.Route]intentions.Action{}}
	w.AddServers(3)
	w.StartServers()
	w.generations = []string{w.position().Generation}

	for i := range fleetSize {
		w.nodes = append(w.nodes, &node{name: fmt.Sprintf("vm-%d", i+1), service: mainServices[i%len(mainServices)]})
	}

	for _, n := range w.nodes[:hosts] {
		w.join(n)
	}

	for _, route := range routes {
		w.allow(route)
	}

	w.converge()
	w.saveSnapshot()

	return w
}

// boot starts a new machine that tries to join as a node.
func (w *world) boot(n *node, token string) *host {
	h := &host{Host: w.AddHost(n.name), apps: map[string]bool{}}
	h.monitor = newMonitor(w, h.Host)
	h.deploy(n.service)
	h.WriteJoinToken(token)
	h.Start()

	return h
}

func (h *host) deploy(service string) {
	lines := []string{fmt.Sprintf("port = %d", appPorts[service]), `protocol = "tcp"`}

	for i, route := range routes {
		if route.Source == service {
			lines = append(lines, fmt.Sprintf("upstream %q { local_port = %d }", route.Destination, 9000+i))
		}
	}

	h.DefineService(service, strings.Join(lines, "\n"))
	h.StartApp(appPorts[service])
	h.apps[service] = true
}

func (h *host) defines(service string) bool {
	_, defined := h.apps[service]
	return defined
}

// members returns the hosts that belong to the mesh, whether or not they are running.
func (w *world) members() []*host {
	var members []*host

	for _, n := range w.nodes {
		if n.host != nil {
			members = append(members, n.host)
		}
	}

	return members
}

// hostOf returns the first host of a main service.
func (w *world) hostOf(service string) *host {
	return w.nodes[slices.Index(mainServices, service)].host
}

// expel records that a node's host no longer belongs to the mesh.
func (w *world) expel(n *node) {
	if n.host != nil {
		w.outsiders = append(w.outsiders, n.host)
		n.host = nil
	}
}

func pick[T any](w *world, choices []T) T {
	return choices[w.random.IntN(len(choices))]
}

func (w *world) flipCoin() bool { return w.random.IntN(2) == 0 }
