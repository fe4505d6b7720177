//go:build integration

package consultest_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/server/client"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	// clustersPerMesh is how many clusters are imported one by one from the same Consul, and then share a mesh.
	clustersPerMesh = 25
	// minMatchPercent of the clusters with only supported features must match, if there are at least minSample.
	minMatchPercent, minSample = 80, 5
)

// testImportedHosts imports whole hosts. Whenever --verify reports a match, the mesh must respond as Consul did, both
// after the import and after the applications' health and maintenance have changed.
func testImportedHosts(t *testing.T) {
	t.Parallel()

	total := &hostScore{features: map[string]*matchCount{}}
	t.Cleanup(func() { total.report(t) })

	byPolicy := map[bool][]uint64{} // a mesh has only one default policy
	for _, seed := range consulSeeds(t, check.Size("1-16", "1-500")) {
		byPolicy[deniesByDefault(seed)] = append(byPolicy[deniesByDefault(seed)], seed)
	}

	for _, seeds := range byPolicy {
		for batch := range slices.Chunk(seeds, clustersPerMesh) {
			t.Run(fmt.Sprintf("seeds %d to %d", batch[0], batch[len(batch)-1]), func(t *testing.T) {
				t.Parallel()

				for _, moved := range moveHosts(t, batch) {
					total.add(t, moved)
				}
			})
		}
	}
}

// A movedCluster is a cluster on its way from Consul to the mesh.
type movedCluster struct {
	*cluster
	apps []*application
	// output is the importer's directory.
	output   string
	expected map[phase]expectation

	// match and verdict are the result and the output of --verify.
	match   bool
	verdict string
	// differences are what the mesh really did differently.
	differences []string
}

func (c *movedCluster) enter(t *testing.T, at phase) {
	t.Helper()

	for _, app := range c.apps {
		app.enter(t, at)
	}
}

// A targetMesh is a mesh with one host, which runs the services of several clusters.
type targetMesh struct {
	directory
	t    *testing.T
	mesh *ct.Mesh
	host *meshtest.Host
}

func moveHosts(t *testing.T, seeds []uint64) (all []*movedCluster) {
	t.Helper()

	consul := startReferenceConsul(t)
	target := &targetMesh{t: t, mesh: ct.NewMesh(t)}

	for _, seed := range seeds {
		all = append(all, target.importCluster(consul, generateCluster(seed)))
	}
	consul.stop()

	// A node check affects every service on its host, so its cluster can't share one.
	var sharing []*movedCluster

	for _, c := range all {
		if c.nodeCheck == nil {
			sharing = append(sharing, c)
			continue
		}

		t.Run(fmt.Sprint("seed ", c.seed), func(t *testing.T) {
			(&targetMesh{t: t, mesh: ct.NewMesh(t)}).run([]*movedCluster{c})
		})
	}

	if len(sharing) > 0 {
		target.run(sharing)
	}

	return all
}

// run moves imported clusters to the mesh, and compares them with Consul in each phase.
func (m *targetMesh) run(all []*movedCluster) {
	for _, c := range all {
		c.enter(m.t, imported)
	}
	m.join(all)

	for _, at := range []phase{imported, changed} {
		for _, c := range all {
			c.enter(m.t, at)
		}
		m.compare(all, at)
	}
}

// importCluster runs a cluster in Consul, records how Consul treats it, imports it, and verifies it without accepting any difference.
func (m *targetMesh) importCluster(consul *referenceConsul, generated *cluster) *movedCluster {
	c := &movedCluster{cluster: generated, output: m.t.TempDir(), expected: map[phase]expectation{}}

	for _, w := range c.applications() {
		app := &application{workload: w}
		m.t.Cleanup(app.stop)
		c.apps = append(c.apps, app)
	}
	c.enter(m.t, imported)

	files := m.t.TempDir()
	unload := consul.load(c.cluster, files)
	c.expected[imported] = consul.record(c.cluster, imported)

	command := slices.Concat([]string{"import", "consul"}, map[importSource][]string{
		fromFiles: {"--files", files, "--default-policy", "allow"},
		fromAPI:   {"--http-addr", consul.address},
		fromBoth:  {"--http-addr", consul.address, "--files", filepath.Join(files, "c1")},
	}[c.source])
	m.mesh.Import(m.t, append(command, "--out", c.output)...)

	result := m.mesh.Server.Meshctl(append(command, "--verify", c.output, "-o", "json")...)

	var verdict struct{ Match bool }
	if err := json.Unmarshal([]byte(result.Stdout), &verdict); err != nil {
		m.t.Fatalf("%s: --verify: exit code %d\n%.2000s%s", c, result.Code, result.Stdout, result.Stderr)
	}
	c.match = verdict.Match
	c.verdict = strings.Join(strings.Fields(result.Stdout), " ")

	c.enter(m.t, changed)
	c.expected[changed] = consul.record(c.cluster, changed)
	unload()

	return c
}

// join applies the clusters' manifests, and starts the host with their service files.
func (m *targetMesh) join(all []*movedCluster) {
	const agentHCL = `
		consul_api {
			address            = %q
			default_token_file = %q
		}
		dns {
			addresses = [%q]
			forward   = "off"
			consul {}
		}`

	address := ct.At(ct.Port())
	m.directory = directory{client: ct.SDK(m.t, address, ""), dns: ct.At(ct.Port())}
	token := ct.File(m.t, "token", m.mesh.Token(m.t, "admin").Secret)

	machine := m.mesh.AddMachine("c1")
	machine.Address = nodeAddress

	var services []string // of all clusters, because they share the node

	for _, c := range all {
		manifests := filepath.Join(c.output, consulimport.ManifestsFolder)
		m.mesh.Meshctl("apply", "-f", manifests)

		var node struct{ Services []string }
		ct.Check(m.t, yaml.Unmarshal(check.Must(os.ReadFile(filepath.Join(manifests, "node.yaml"))), &node))
		services = append(services, node.Services...)

		files := os.DirFS(filepath.Join(c.output, consulimport.HostsFolder, "c1", "services.d"))
		ct.Check(m.t, os.CopyFS(machine.Path("services.d"), files))
	}

	m.mesh.Apply(fmt.Sprintf(`node "c1" { services = %s }`, check.Must(json.Marshal(services))))

	config := meshtest.HostConfig{Services: services, AgentHCL: fmt.Sprintf(agentHCL, address, token, m.dns)}
	m.host = m.mesh.JoinMachine(machine, config)
}

// compare records each cluster's differences in a phase.
func (m *targetMesh) compare(all []*movedCluster, at phase) {
	m.awaitMatches(all, at)

	// awaitMatches may have given up right after its last update, which then hasn't reached the proxy yet.
	m.awaitProxy(all, m.awaitHealthSync(all))
	view := m.view()

	for _, c := range all {
		differences := m.differences(c, at, view)

		for _, call := range c.expected[at].calls {
			if reached := send(call.address, call.request); call.want[reached] == 0 {
				differences = append(differences, describeDifference("a call "+call.String(), call.want, reached))
			}
		}
		for _, difference := range differences {
			c.differences = append(c.differences, fmt.Sprint(at, ": ", difference))
		}
	}
}

// awaitMatches waits until the mesh treats all clusters that match as Consul did. It gives up without failing the test,
// so that every false match is counted.
func (m *targetMesh) awaitMatches(all []*movedCluster, at phase) {
	pending := slices.Clone(all)
	deadline := time.After(check.Timeout)

	for interval := 500 * time.Millisecond; ; interval = min(interval*3/2, 5*time.Second) {
		view := m.view()
		pending = slices.DeleteFunc(pending, func(c *movedCluster) bool { return len(m.differences(c, at, view)) == 0 })

		if !slices.ContainsFunc(pending, func(c *movedCluster) bool { return c.match && len(c.differences) == 0 }) {
			return
		}

		select {
		case <-deadline:
			return
		case <-time.After(interval):
		}
	}
}

// awaitHealthSync waits until the server has the health and maintenance mode that the agent reports for each instance
// of the clusters that match, and returns the server's position.
func (m *targetMesh) awaitHealthSync(all []*movedCluster) (position catalog.Position) {
	isExempt := func(instance localapi.Instance) bool {
		return slices.ContainsFunc(all, func(c *movedCluster) bool {
			return !c.match && strings.HasPrefix(instance.ID, c.prefix())
		})
	}

	check.Retry(m.t, "the server has the agent's health statuses", func() error {
		local := slices.DeleteFunc(m.agentInstances(), isExempt)

		list, err := m.mesh.Admin.List(m.t.Context(), client.KindInstance, client.Selection{})
		ct.Check(m.t, err)
		position = list.Position

		stored := map[string]catalog.InstanceStatus{} // by instance ID
		for _, item := range list.Items {
			var instance catalog.Instance
			ct.Check(m.t, json.Unmarshal(item.Spec, &instance))

			var status catalog.InstanceStatus
			if json.Unmarshal(item.Status, &status) == nil {
				stored[instance.ID] = status
			}
		}

		for _, want := range local {
			if got := stored[want.ID]; got.Health != want.Health || got.Drain != want.Drain {
				return fmt.Errorf("%s is %q with drain=%t, want %q with drain=%t",
					want.ID, got.Health, got.Drain, want.Health, want.Drain)
			}
		}

		return nil
	})

	return position
}

// agentInstances returns the instances in the agent's own state, which the server may not have received yet.
func (m *targetMesh) agentInstances() []localapi.Instance {
	response, err := m.host.AgentClient().Get("http://agent/v1/agent/status")
	ct.Check(m.t, err)
	defer response.Body.Close() //nolint:errcheck // only read

	var status localapi.Status
	ct.Check(m.t, json.NewDecoder(response.Body).Decode(&status))

	return status.Instances
}

// awaitProxy waits until the proxy has applied a position.
func (m *targetMesh) awaitProxy(all []*movedCluster, position catalog.Position) {
	var callers []catalog.Name
	for _, c := range all {
		callers = append(callers, defaultName(c.callers[0].name))
	}

	check.Retry(m.t, "the proxy applies its configuration", func() error {
		progress, err := m.mesh.Admin.WaitRollout(m.t.Context(), position, callers, time.Second)
		if err == nil && !progress.Done {
			err = fmt.Errorf("not confirmed: %+v", progress)
		}

		return err
	})
}

// A meshView is the mesh's state at one time.
type meshView struct {
	plan clusters
	// ports has the port of each instance's application, by instance ID.
	ports map[string]int
}

func (m *targetMesh) view() meshView {
	list, err := m.mesh.Admin.List(m.t.Context(), client.KindInstance, client.Selection{})
	ct.Check(m.t, err)

	view := meshView{plan: proxyPlan(m.t, m.host), ports: map[string]int{}}

	for _, item := range list.Items {
		var instance catalog.Instance
		ct.Check(m.t, json.Unmarshal(item.Spec, &instance))

		if len(instance.Ports) > 0 {
			view.ports[instance.ID] = int(instance.Ports[0].Port)
		}
	}

	return view
}

// differences compares the responses to queries, and each application's share of the calls in the proxy's configuration.
func (m *targetMesh) differences(c *movedCluster, at phase, view meshView) (all []string) {
	for _, w := range c.workloads {
		if err := w.notify(m.client.Agent(), at); err != nil {
			all = append(all, describeDifference("an update of "+w.id, "accepted", err))
		}
	}
	all = append(all, c.expected[at].responses.differences(m.query(c.cluster))...)

	for _, call := range c.expected[at].calls {
		got := destinations{}
		for id, share := range view.plan.destinations(call.clusterName(), call.request) {
			got[c.applicationAt(view.ports[id])] += share
		}

		if !got.covers(call.want) {
			all = append(all, describeDifference("the shares of "+call.String(), call.want, got))
		}
	}

	return all
}

// A hostScore counts clusters. It is safe for concurrent use.
type hostScore struct {
	mu                     sync.Mutex
	supported, unsupported matchCount
	features               map[string]*matchCount
}

// A matchCount counts clusters by their verdict, and by whether the mesh really differed.
type matchCount struct{ clusters, matches, falseMatches, confirmedMismatches int }

func (n *matchCount) add(c *movedCluster) {
	n.clusters++

	switch differs := len(c.differences) > 0; {
	case c.match && differs:
		n.matches++
		n.falseMatches++
	case c.match:
		n.matches++
	case differs:
		n.confirmedMismatches++
	}
}

func (n *matchCount) String() string {
	return fmt.Sprintf("%d clusters, %d match (%d falsely), %d don't (%d with a difference that the test saw)",
		n.clusters, n.matches, n.falseMatches, n.clusters-n.matches, n.confirmedMismatches)
}

func (s *hostScore) add(t *testing.T, c *movedCluster) {
	t.Helper()

	s.mu.Lock()
	defer s.mu.Unlock()

	examples := strings.Join(c.differences[:min(len(c.differences), 4)], "\n")
	if c.match && examples != "" {
		t.Errorf("false match: %s has %d differences:\n%s", c, len(c.differences), examples)
	}

	group, features := &s.unsupported, c.unsupported
	if len(c.unsupported) == 0 {
		group, features = &s.supported, append(c.supported, "from "+string(c.source))

		if !c.match {
			t.Logf("no match: %s: %.1000s\n%s", c, c.verdict, examples)
		}
	}
	group.add(c)

	for _, name := range features {
		if s.features[name] == nil {
			s.features[name] = &matchCount{}
		}
		s.features[name].add(c)
	}
}

func (s *hostScore) report(t *testing.T) {
	t.Helper()

	for _, name := range slices.Sorted(maps.Keys(s.features)) {
		t.Logf("%s: %s", name, s.features[name])
	}
	t.Logf("with only supported features: %s", &s.supported)
	t.Logf("with unsupported features: %s", &s.unsupported)

	if n := s.supported; n.clusters >= minSample && 100*n.matches < minMatchPercent*n.clusters {
		t.Errorf("fewer than %d%% of the clusters with only supported features match", minMatchPercent)
	}
}
