//go:build integration

package consultest_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// A migration is a real Consul with some scenarios, and a real mesh that runs what meshctl imported from it.
type migration struct {
	t         *testing.T
	scenarios []*scenario
	// ports has each instance's port by ID, and each upstream's local port by service.
	ports map[string]int

	consul        *api.Client
	consulAddress string

	mesh   *ct.Mesh
	host   *ct.Host
	output string // the importer's directory
	report []consulimport.Note
}

func startMigration(t *testing.T, seeds []uint64) *migration {
	t.Helper()

	m := &migration{t: t, ports: map[string]int{}, output: t.TempDir()}
	m.consulAddress = ct.RealConsul(t, consulcmd.Packaged).Address
	m.consul = ct.SDK(t, m.consulAddress, "")
	m.mesh = ct.NewMesh(t)

	m.addIntention("*", "*", api.IntentionActionDeny)

	for _, seed := range seeds {
		m.load(generateScenario(seed))
	}

	var result struct{ Notes []consulimport.Note }
	printed := m.mesh.Import(t, "import", "consul", "--http-addr", m.consulAddress, "--out", m.output)
	ct.Check(t, json.Unmarshal([]byte(printed), &result))
	m.report = result.Notes

	m.host = m.mesh.Join(t, "c1", "", "", "*")
	m.mesh.Meshctl("apply", "-f", filepath.Join(m.output, consulimport.ManifestsFolder))

	files := os.DirFS(filepath.Join(m.output, consulimport.HostsFolder, "c1", "services.d"))
	ct.Check(t, os.CopyFS(m.host.Machine.Path("services.d"), files))

	return m
}

// load writes a scenario to Consul. Virtual services get no intention, because Consul needs none.
func (m *migration) load(s *scenario) {
	m.scenarios = append(m.scenarios, s)

	for _, entry := range s.entries {
		if _, _, err := m.consul.ConfigEntries().Set(entry, nil); err != nil {
			m.t.Fatalf("Consul rejects %+v: %v", entry, err)
		}
	}

	for _, instance := range s.instances {
		m.ports[instance.id] = ct.App(m.t, instance.id)
		ct.Check(m.t, m.register(m.consul, instance, imported))
	}

	sidecar := sidecarWith(api.HealthPassing)
	sidecar.Proxy = &api.AgentServiceConnectProxyConfig{}

	for _, service := range s.services {
		m.ports[service.name] = int(ct.Port())
		upstream := api.Upstream{DestinationName: service.name, LocalBindPort: m.ports[service.name]}
		sidecar.Proxy.Upstreams = append(sidecar.Proxy.Upstreams, upstream)

		if !service.virtual {
			m.addIntention(s.caller, service.name, api.IntentionActionAllow)
		}
	}

	caller := &api.AgentServiceRegistration{Name: s.caller, Connect: &api.AgentServiceConnect{SidecarService: sidecar}}
	ct.Check(m.t, m.consul.Agent().ServiceRegister(caller))
}

// addIntention uses the only API for intentions that Consul 1.8 has.
func (m *migration) addIntention(source, destination string, action api.IntentionAction) {
	const request = `POST /v1/connect/intentions {"SourceName": %q, "DestinationName": %q, "Action": %q}`

	response, _ := ct.Call(m.t, m.consulAddress, "", fmt.Sprintf(request, source, destination, action))
	has(m.t, response, "200 {")
}

// sidecarWith returns a sidecar whose check replaces the default checks, which would need a running Envoy.
func sidecarWith(health string) *api.AgentServiceRegistration {
	return &api.AgentServiceRegistration{Port: 21000, Check: &api.AgentServiceCheck{TTL: "1h", Status: health}}
}

func (m *migration) register(agent *api.Client, instance generatedInstance, at phase) error {
	state := instance.states[at]
	sidecar := sidecarWith(state.health)
	sidecar.Tags = state.sidecarTags

	return agent.Agent().ServiceRegister(&api.AgentServiceRegistration{
		Name: instance.service, ID: instance.id, Port: m.ports[instance.id], Tags: state.tags, Meta: state.meta,
		Check: sidecar.Check, Connect: &api.AgentServiceConnect{SidecarService: sidecar},
	})
}

// registerAgain sends the same new registrations to both systems. In the mesh, they replace the imported files.
func (m *migration) registerAgain() {
	meshAgent := ct.SDK(m.t, m.host.API, m.mesh.Token(m.t, "admin").Secret)

	var registrations errgroup.Group
	registrations.SetLimit(8)

	for _, s := range m.scenarios {
		for _, instance := range s.instances {
			// Otherwise, Consul would keep the status of the existing checks.
			ct.Check(m.t, m.consul.Agent().ServiceDeregister(instance.id))
			ct.Check(m.t, m.register(m.consul, instance, changed))
			registrations.Go(func() error { return m.register(meshAgent, instance, changed) })
		}
	}

	ct.Check(m.t, registrations.Wait())
}

func (m *migration) verify() (verdict verification) {
	result := m.mesh.Server.Meshctl("import", "consul", "--http-addr", m.consulAddress, "--verify", m.output, "-o", "json")

	err := json.Unmarshal([]byte(result.Stdout), &verdict)
	if err != nil || len(verdict.Outcomes) > 0 && result.Code != 3 {
		m.t.Fatalf("--verify: exit code %d\n%.2000s%s", result.Code, result.Stdout, result.Stderr)
	}

	return verdict
}

// awaitInstances waits until the server has all instances of a phase, and returns its position.
func (m *migration) awaitInstances(at phase) (position catalog.Position) {
	check.Retry(m.t, "the server has all instances", func() error {
		list, err := m.mesh.Admin.List(m.t.Context(), client.KindInstance, client.Selection{})
		ct.Check(m.t, err)
		position = list.Position

		health := map[string]catalog.Health{}
		for _, item := range list.Items {
			var instance catalog.Instance
			var status catalog.InstanceStatus
			ct.Check(m.t, json.Unmarshal(item.Spec, &instance))

			current := instance.Meta["phase"] == string(at) || len(instance.Ports) == 0 // callers don't change
			if current && json.Unmarshal(item.Status, &status) == nil {
				health[instance.ID] = status.Health
			}
		}

		for _, s := range m.scenarios {
			if health[s.caller] != catalog.HealthPassing {
				return fmt.Errorf("%s is %q", s.caller, health[s.caller])
			}
			for _, instance := range s.instances {
				if want := instance.states[at].health; string(health[instance.id]) != want {
					return fmt.Errorf("%s is %q, want %s", instance.id, health[instance.id], want)
				}
			}
		}

		return nil
	})

	return position
}

// appliedPlan waits until the proxy confirms the configuration for a phase, and returns that configuration.
func (m *migration) appliedPlan(at phase) clusters {
	position := m.awaitInstances(at)

	var callers []catalog.Name
	for _, s := range m.scenarios {
		callers = append(callers, defaultName(s.caller))
	}

	check.Retry(m.t, "the proxy applies its configuration", func() error {
		for name, cluster := range proxyPlan(m.t, m.host.Host) {
			if cluster.Protocol == catalog.ProtocolAuto && cluster.Denied == "" {
				return fmt.Errorf("the agent hasn't received %s", name)
			}
		}

		progress, err := m.mesh.Admin.WaitRollout(m.t.Context(), position, callers, time.Second)
		if err == nil && !progress.Done {
			err = fmt.Errorf("not confirmed: %+v", progress)
		}

		return err
	})

	return proxyPlan(m.t, m.host.Host)
}

// proxyPlan returns the clusters that a host's agent has computed for its proxy.
func proxyPlan(t *testing.T, host *meshtest.Host) clusters {
	t.Helper()

	dial := func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", host.Machine.Path("agent.sock"))
	}
	agent := http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: dial}}

	response, err := agent.Get("http://agent/v1/agent/debug/plan")
	ct.Check(t, err)
	defer response.Body.Close() //nolint:errcheck // only read

	var plan proxy.Config
	ct.Check(t, json.NewDecoder(response.Body).Decode(&plan))

	byName := clusters{}
	for _, cluster := range plan.Clusters {
		byName[cluster.Name] = cluster
	}

	return byName
}

// send sends a request to an upstream, and returns the ID of the instance that responded, or noInstance.
func send(address string, p probe) string {
	target := url.URL{Scheme: "http", Host: address, Path: p.path, RawQuery: p.query}

	request := check.Must(http.NewRequest(p.method, target.String(), http.NoBody))
	if p.group != "" {
		request.Header.Set(groupHeader, p.group)
	}

	caller := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: check.Timeout}

	response, err := caller.Do(request)
	if err != nil {
		return noInstance
	}
	defer response.Body.Close() //nolint:errcheck // only read

	if response.StatusCode != http.StatusOK {
		return noInstance
	}

	return string(check.Must(io.ReadAll(response.Body)))
}

func defaultName(service string) catalog.Name {
	return catalog.Name{Namespace: catalog.DefaultNamespace, Name: consul.Label(service)}
}

// upstreamCluster returns the name of the cluster for a caller's upstream in the local mesh.
func upstreamCluster(caller, service string) string {
	return proxy.ClusterName(defaultName(caller), defaultName(service), catalog.DefaultPort)
}

// clusters are a proxy's clusters, by name.
type clusters map[string]proxy.Cluster

// targetInstances lists the instances of each of a router's targets, each as often as its weight says.
type targetInstances [][]string

// Usable implements traffic.Health.
func (all targetInstances) Usable(target int) bool { return len(all[target]) > 0 }

// destinations runs the proxy's router for every value of its random draw, so the shares are exact. The result is
// empty if the proxy has no cluster with that name.
func (all clusters) destinations(name string, p probe) destinations {
	cluster, ok := all[name]
	if !ok {
		return destinations{}
	}
	if cluster.Denied != "" {
		return destinations{noInstance: 1}
	}

	router := check.Must(cluster.Router())
	instances := make(targetInstances, len(router.Targets))

	for i, target := range router.Targets {
		for _, endpoint := range all[cluster.ClusterOf(target)].Endpoints {
			if endpoint.In(target.Subset) {
				instances[i] = append(instances[i], slices.Repeat([]string{endpoint.Instance}, max(1, endpoint.Weight))...)
			}
		}
	}

	request := &traffic.Request{}
	if cluster.Protocol.HTTP() {
		request = &traffic.Request{Method: p.method, Path: p.path, Query: p.query, Headers: p}
	}

	var total uint64
	first, _ := router.Decide(request, instances)
	for _, choice := range first.Action.Split {
		total += choice.Weight
	}

	draws := map[int]float64{}
	for draw := range total {
		request.Random = draw
		choice, _ := router.Decide(request, instances)
		draws[choice.Target]++
	}

	result := destinations{}
	for target, count := range draws {
		result.add(instances[target], count/float64(total))
	}

	return result
}
