//go:build integration

package datacenters_test

import (
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// The applications' ports.
const (
	apiPort   = 8080
	cachePort = 8081
	filesPort = 8082
)

// The upstreams' ports. batch may call files, which shows that its calls to api fail only because of the intention.
const (
	webToLocalAPI = 9000 + iota
	webToRemoteAPI
	webToCache
	batchToLocalAPI
	batchToRemoteAPI
	batchToRemoteFiles
)

// host is a machine that starts on Consul.
type host struct {
	*machines.Host
	consul *consulAgent
	// meshd is nil until the host joins the mesh.
	meshd *meshtest.Host
}

// site is a Consul datacenter and the mesh that replaces it. Both sites run the same services.
type site struct {
	t     *testing.T
	name  string
	other *site
	mesh  *meshtest.Mesh

	consulServer *host
	// bridge is also the mesh gateway.
	bridge *host
	// monitor looks up services through Consul's DNS names and HTTP API.
	monitor *host
	// frontend runs the callers web and batch.
	frontend *host
	// backend runs api, cache and files.
	backend *host

	// cacheFailing fails the health check of cache, which still responds to calls.
	cacheFailing atomic.Bool
}

// startSites starts two WAN-federated Consul datacenters with their applications, and an empty mesh for each.
func startSites(t *testing.T) (dc1, dc2 *site) {
	t.Helper()

	config := meshtest.Config{Namespaces: true, DefaultPorts: true}
	dc1 = &site{t: t, name: "dc1", mesh: meshtest.Start(t, config)}
	dc2 = &site{t: t, name: "dc2", mesh: dc1.mesh.StartNeighbor("dc2", config), other: dc1}
	dc1.other = dc2

	consul := consulcmd.Require(t, consulcmd.Packaged)
	dc1.startConsulServer(consul)
	dc1.configureConsul()
	dc2.startConsulServer(consul)

	for _, s := range []*site{dc1, dc2} {
		s.addClients(consul)
	}
	for _, s := range []*site{dc1, dc2} {
		for _, client := range s.clients() {
			client.consul.awaitReady()
		}
	}
	return dc1, dc2
}

func (s *site) clients() []*host { return []*host{s.bridge, s.monitor, s.frontend, s.backend} }

func (s *site) machines() []*machines.Host {
	all := []*machines.Host{s.mesh.Servers[0].Machine, s.consulServer.Host}
	for _, client := range s.clients() {
		all = append(all, client.Host)
	}
	return all
}

func (s *site) startConsulServer(consul consulcmd.Program) {
	s.t.Helper()

	machine := s.mesh.AddMachine(s.name + "-consul")
	primary := machine.Address
	if s.other.consulServer != nil {
		primary = s.other.consulServer.Address
	}

	agent := newConsulAgent(machine, consul, s.name, fmt.Sprintf(consulServerHCL, primary))
	agent.launch()
	agent.awaitReady()
	s.consulServer = &host{Host: machine, consul: agent}
}

// configureConsul writes the intentions and config entries, which Consul replicates to the other datacenter.
func (s *site) configureConsul() {
	s.t.Helper()
	client := s.consulServer.consul.api

	for _, intention := range []*api.Intention{
		{SourceName: "*", DestinationName: "api", Action: api.IntentionActionAllow},
		{SourceName: "batch", DestinationName: "api", Action: api.IntentionActionDeny},
		{SourceName: "web", DestinationName: "cache", Action: api.IntentionActionAllow},
		{SourceName: "batch", DestinationName: "files", Action: api.IntentionActionAllow},
	} {
		intention.SourceType = api.IntentionSourceConsul
		_, _, err := client.Connect().IntentionCreate(intention, nil) //nolint:staticcheck // the only way before Consul 1.9
		check.NoError(s.t, err)
	}

	failover := map[string]api.ServiceResolverFailover{"*": {Datacenters: []string{"dc1", "dc2"}}}
	for _, entry := range []api.ConfigEntry{
		&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "api", Protocol: "http"},
		&api.ServiceResolverConfigEntry{Kind: api.ServiceResolver, Name: "cache", Failover: failover},
	} {
		_, _, err := client.ConfigEntries().Set(entry, nil)
		check.NoError(s.t, err)
	}
}

func (s *site) addClients(consul consulcmd.Program) {
	s.t.Helper()

	add := func(role string) *host {
		machine := s.mesh.AddMachine(s.name + "-" + role)
		join := fmt.Sprintf("retry_join = [%q]", s.consulServer.Address)
		return &host{Host: machine, consul: newConsulAgent(machine, consul, s.name, join)}
	}
	s.bridge, s.monitor, s.frontend, s.backend = add("bridge"), add("monitor"), add("frontend"), add("backend")

	s.runApplication("api", apiPort, new(atomic.Bool))
	s.runApplication("cache", cachePort, &s.cacheFailing)
	s.runApplication("files", filesPort, new(atomic.Bool))

	remote := s.other.name
	s.frontend.consul.defineService("web", `"port": 0`,
		upstream("api", "", webToLocalAPI),
		upstream("api", remote, webToRemoteAPI),
		upstream("cache", "", webToCache))
	s.frontend.consul.defineService("batch", `"port": 0`,
		upstream("api", "", batchToLocalAPI),
		upstream("api", remote, batchToRemoteAPI),
		upstream("files", remote, batchToRemoteFiles))

	for _, client := range s.clients() {
		client.consul.launch()
	}
}

func upstream(service, datacenter string, port int) string {
	return fmt.Sprintf(`{"destination_name": %q, "datacenter": %q, "local_bind_port": %d}`, service, datacenter, port)
}

// runApplication serves "NAME in SITE" on the backend. The test fails if a request for /denied arrives.
func (s *site) runApplication(name string, port int, failing *atomic.Bool) {
	s.t.Helper()

	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Path == "/denied":
			s.t.Errorf("a denied call reached %s in %s", name, s.name)
		case r.URL.Path == "/health" && failing.Load():
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		_, _ = fmt.Fprintf(w, "%s in %s", name, s.name)
	})}

	listener := s.backend.Listen(fmt.Sprint(":", port))
	go func() { _ = server.Serve(listener) }() // returns when the server is closed
	s.t.Cleanup(func() { _ = server.Close() })

	const fields = `"port": %d, "tags": [%q], "check": {"http": "http://127.0.0.1:%[1]d/health", "interval": "1s", "timeout": "30s"}`
	s.backend.consul.defineService(name, fmt.Sprintf(fields, port, "in-"+s.name))
}
