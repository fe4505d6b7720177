package consulapi

import (
	"context"
	"encoding/json"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	nomadsource "github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/client"
)

const (
	apiID = "_nomad-task-12345678-9-group-g-api-http"
	webID = "_nomad-task-87654321-9-group-g-web-http"
	// apiRegistration has the shape of what Nomad sends.
	apiRegistration = `{"ID": "` + apiID + `", "Name": "api", "Address": "10.0.0.1", "Port": 20000, "Tags": ["v1"], "Meta": {"external-source": "nomad"},
		"Checks": [{"CheckID": "_nomad-check-1", "Name": "up", "HTTP": "http://10.0.0.1:20001/health"}, {"CheckID": "_nomad-check-2", "Name": "up", "TTL": "41s"}],
		"Connect": {"SidecarService": {"Address": "10.0.0.1", "Port": 20002, "Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": 5432}]}}}}`
)

// standInHost is a stand-in for the rest of an agent whose Nomad client runs team/api and other/web.
type standInHost struct {
	t         *testing.T
	dir       statedir.Dir
	server    *Server
	changed   changes.Signal
	proxies   []nomadsource.Proxy
	services  source.Snapshot
	admission source.Admission
	states    []check.State
}

func (h *standInHost) Proxies() ([]nomadsource.Proxy, bool) { return h.proxies, h.proxies != nil }
func (h *standInHost) ProxiesChanged() <-chan struct{}      { return h.changed.Next() }
func (*standInHost) NamespaceOf(string) string              { return "" }
func (*standInHost) State() source.State                    { return source.State{} }

func newStandInHost(t *testing.T) *standInHost {
	t.Helper()
	dir, err := statedir.Open(filepath.Join(t.TempDir(), "state"))
	if err != nil {
		t.Fatal(err)
	}
	d := catalog.Definition{Namespace: "team", Name: "api", ID: "12345678"}
	h := &standInHost{
		t: t, dir: dir, services: source.Snapshot{Services: []source.Service{{Definition: d, Origin: "api"}}, Definitions: []catalog.Definition{d}},
		proxies: []nomadsource.Proxy{
			{ID: apiID, Service: d.Ref(), Key: source.Key(d), Origin: "api", Warnings: []string{"a warning"}},
			{ID: webID, Service: catalog.Name{Namespace: "other", Name: "web"}, Origin: "web"},
		},
	}
	h.restart()
	return h
}

func (h *standInHost) restart() {
	n := NewNomad(NomadHost{
		Log: slog.New(slog.DiscardHandler), Dir: h.dir, Allocations: func() Allocations { return h }, Services: func() *source.Snapshot { return &h.services },
		Admission: func(source.Service) source.Admission { return h.admission }, States: func(source.Service) []check.State { return h.states },
	})
	n.Load()
	h.server = New(Config{}, Host{
		Nomad: n, Checks: check.New(check.Config{}), Services: func() *source.Set { return source.NewSet(source.Config{}) },
	})
}

// as returns a handler for requests whose token may write one mesh namespace.
func as(namespace string, handle handler) handler {
	return func(c *call) (any, error) {
		c.who = &caller{}
		c.who.rights.Store(&rights{Whoami: client.Whoami{Token: &client.Token{}, Rules: []catalog.PolicyRule{
			{Kinds: []string{"service", "instance"}, Namespace: namespace, Name: "*", Verbs: []string{"write"}},
		}}})
		return handle(c)
	}
}

// call sends a request with a token for a namespace, checks its status, and returns the response's body.
func (h *standInHost) call(namespace string, handle handler, id, body string, status int) string {
	h.t.Helper()
	req, w := httptest.NewRequestWithContext(h.t.Context(), http.MethodPut, "/", strings.NewReader(body)), httptest.NewRecorder()
	req.SetPathValue("id", id)
	if h.server.answer(as(namespace, handle)).ServeHTTP(w, req); w.Code != status {
		h.t.Errorf("as %s, %s%s: got %d %s, want %d", namespace, id, body, w.Code, w.Body, status)
	}
	return w.Body.String()
}

func (h *standInHost) listed(namespace string) (all map[string]api.AgentService) {
	h.t.Helper()
	if err := json.Unmarshal([]byte(h.call(namespace, h.server.agentServices, "", "", http.StatusOK)), &all); err != nil {
		h.t.Fatal(err)
	}
	return all
}

// statuses returns the statuses of the checks, sorted by ID.
func (h *standInHost) statuses() string {
	h.t.Helper()
	var checks map[string]api.HealthCheck
	if err := json.Unmarshal([]byte(h.call("team", h.server.agentChecks, "", "", http.StatusOK)), &checks); err != nil {
		h.t.Fatal(err)
	}
	var all []string
	for _, id := range slices.Sorted(maps.Keys(checks)) {
		all = append(all, checks[id].Status)
	}
	return strings.Join(all, " ")
}

func TestNomadReadsBackWhatItRegistered(t *testing.T) {
	h := newStandInHost(t)
	h.call("team", h.server.register, "", apiRegistration, http.StatusOK)
	service := api.AgentService{
		ID: apiID, Service: "api", Address: "10.0.0.1", Port: 20000, Tags: []string{"v1"}, Meta: map[string]string{"external-source": "nomad"},
		Weights: api.AgentWeights{Passing: 1, Warning: 1}, Datacenter: "dc1",
	}
	sidecar := service
	sidecar.Kind, sidecar.ID, sidecar.Service, sidecar.Port = api.ServiceKindConnectProxy, apiID+"-sidecar-proxy", "api-sidecar-proxy", 20002
	sidecar.Proxy = &api.AgentServiceConnectProxyConfig{
		DestinationServiceName: "api", DestinationServiceID: apiID, Upstreams: []api.Upstream{{DestinationName: "db", LocalBindPort: 5432}},
	}
	want := map[string]api.AgentService{service.ID: service, sidecar.ID: sidecar}
	if diff := cmp.Diff(want, h.listed("team")); diff != "" || len(h.server.State().Services) > 0 {
		t.Errorf("services on the host: %v; echo:\n%s", h.server.State().Services, diff)
	}
	h.proxies = nil // Nomad's servers are down
	h.restart()
	h.call("team", h.server.register, "", apiRegistration, http.StatusOK)
	if diff := cmp.Diff(want, h.listed("team")); diff != "" {
		t.Errorf("after a restart:\n%s", diff)
	}
}

func TestDeregistrationDrainsUntilTheAllocationEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newStandInHost(t)
		s, n := h.server, h.server.host.Nomad
		expect := func(want map[string]bool, listed int) {
			t.Helper()
			if got := n.Registered(); !maps.Equal(got, want) || len(h.listed("team")) != listed {
				t.Errorf("got %v and %v, want %v and %d services", got, h.listed("team"), want, listed)
			}
		}
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go n.forgetEnded(ctx)
		h.call("team", s.register, "", apiRegistration, http.StatusOK)
		h.call("team", s.deregister, apiID+"-sidecar-proxy", "", http.StatusOK)
		h.call("team", s.deregister, apiID, "", http.StatusOK)
		h.call("team", s.deregisterCheck, "_nomad-check-1", "", http.StatusOK)
		expect(map[string]bool{apiID: false}, 0)
		h.call("team", s.register, "", apiRegistration, http.StatusOK) // the tasks restart in place
		expect(map[string]bool{apiID: false}, 2)
		<-n.Changed()
		expect(map[string]bool{apiID: true}, 2)
		synctest.Wait()
		h.proxies = h.proxies[1:]
		h.changed.Announce()
		synctest.Wait()
		expect(nil, 0)
	})
}

func TestChecksFollowTheMesh(t *testing.T) {
	h := newStandInHost(t)
	h.call("team", h.server.register, "", apiRegistration, http.StatusOK)
	up, script := check.State{Name: "up", Health: catalog.HealthPassing}, check.State{Name: "up (script)", Health: catalog.HealthWarning}
	down := func(name string) check.State { return check.State{Name: name, Health: catalog.HealthCritical} }
	for _, row := range []struct {
		states    []check.State
		admission source.Admission
		want      string // for the HTTP check, the script check and the sidecar
	}{
		{[]check.State{up, script}, source.Admission{}, "passing warning passing"},
		{[]check.State{down("up"), script}, source.Admission{}, "critical warning passing"},
		{[]check.State{up, script, down("from a label")}, source.Admission{}, "critical critical critical"},
		{[]check.State{up, script, {Kind: check.KindListen, Health: catalog.HealthCritical}}, source.Admission{}, "passing warning passing"},
		{[]check.State{up, script}, source.Admission{Refused: "no"}, "critical critical critical"},
		{[]check.State{up, script}, source.Admission{Waiting: "the agent has just restarted"}, "passing warning passing"},
	} {
		if h.states, h.admission = row.states, row.admission; h.statuses() != row.want {
			t.Errorf("%+v: got %s", row, h.statuses())
		}
	}
	if h.services = (source.Snapshot{}); h.statuses() != "critical critical critical" {
		t.Errorf("without an instance: got %s", h.statuses())
	}
}

func TestOtherTeamsCannotAffectAnAllocation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newStandInHost(t)
		s := h.server
		forged := strings.Replace(apiRegistration, `"Name": "api"`, `"Name": "web", "Namespace": "other"`, 1)
		h.call("other", s.register, "", forged, http.StatusForbidden)
		h.call("other", s.register, "", `{"Name": "web", "ID": "`+apiID+`"}`, http.StatusForbidden)
		h.call("other", s.register, "", `{"Name": "web", "ID": "`+apiID+`-sidecar-proxy"}`, http.StatusBadRequest)
		h.call("*", s.register, "", strings.Replace(apiRegistration, "12345678", "00000000", 1), http.StatusServiceUnavailable)
		if got := s.host.Nomad.Registered(); len(got) > 0 {
			t.Errorf("got %v", got)
		}
		h.call("team", s.register, "", apiRegistration, http.StatusOK)
		before := h.statuses()
		h.call("other", s.register, "", forged, http.StatusForbidden)
		h.call("other", s.deregister, apiID, "", http.StatusForbidden)
		h.call("other", s.deregister, apiID+"-sidecar-proxy", "", http.StatusForbidden)
		h.call("other", s.deregisterCheck, "_nomad-check-1", "", http.StatusForbidden)
		h.call("other", s.updateCheck, "_nomad-check-2", `{"Status": "critical"}`, http.StatusNotFound)
		h.call("other", s.registerCheck, "", `{"ID": "_nomad-check-3", "Name": "x", "TTL": "1s", "ServiceID": "`+apiID+`"}`, http.StatusForbidden)
		h.call("other", s.register, "", strings.Replace(apiRegistration, apiID, webID, 1), http.StatusBadRequest) // with api's check IDs
		h.call("other", s.host.Nomad.awaitProxy, apiID, "", http.StatusForbidden)
		if h.statuses() != before || len(h.listed("team")) != 2 || len(h.listed("other")) != 0 {
			t.Errorf("got %s, %v and %v", h.statuses(), h.listed("team"), h.listed("other"))
		}
	})
}

func TestImpostorsAreNotListed(t *testing.T) {
	h := newStandInHost(t)
	h.call("team", h.server.register, "", apiRegistration, http.StatusOK)
	others := []local{
		{service: &api.AgentService{ID: apiID}},
		{service: &api.AgentService{ID: "web"}, checks: []*api.HealthCheck{{CheckID: "_nomad-check-1"}, {CheckID: "own"}}, names: map[string]string{"_nomad-check-1": "x"}},
	}
	h.call("*", func(c *call) (any, error) {
		if all := h.server.host.Nomad.addTo(others, c, h.server, slices.Collect(maps.Keys(h.server.host.Nomad.registrations()))); len(all) != 3 || all[0].service.ID != "web" || len(all[0].checks) != 1 || len(all[0].names) != 0 {
			t.Errorf("got %+v", all)
		}
		return nil, nil
	}, "", "", http.StatusOK)
}

func TestAwaitProxy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newStandInHost(t)
		expect := func(status int, want string) {
			t.Helper()
			if got := h.call("team", h.server.host.Nomad.awaitProxy, apiID+"-sidecar-proxy", "", status); !strings.Contains(got, want) {
				t.Errorf("got %q, want %q in it", got, want)
			}
		}
		expect(http.StatusServiceUnavailable, "has not registered")
		h.call("team", h.server.register, "", apiRegistration, http.StatusOK)
		expect(http.StatusOK, "a warning")
		h.admission = source.Admission{Waiting: "cannot listen"}
		expect(http.StatusServiceUnavailable, "cannot listen")
		h.admission = source.Admission{Refused: "may not run"}
		expect(http.StatusUnprocessableEntity, "may not run")
		h.services = source.Snapshot{Sources: []source.Status{{Problems: []string{"api: port conflict"}}}}
		expect(http.StatusUnprocessableEntity, "port conflict")
		h.proxies[0].Refused = "escape hatch"
		expect(http.StatusUnprocessableEntity, "escape hatch")
	})
}

func TestConnectJobsNeedANomadBlock(t *testing.T) {
	h := newStandInHost(t)
	if got := debugConfig(&h.server.host)["GRPCPort"]; got != grpcPort {
		t.Errorf("with a nomad block, GRPCPort is %v", got)
	}
	h.server.host.Nomad = nil
	h.call("*", h.server.register, "", apiRegistration, http.StatusNotImplemented)
	h.call("*", h.server.register, "", `{"id": "`+apiID+`", "name": "api", "connect": {"sidecar_service": {}}}`, http.StatusNotImplemented)
	h.call("*", h.server.host.Nomad.awaitProxy, apiID, "", http.StatusNotImplemented)
	if got := debugConfig(&h.server.host)["GRPCPort"]; got != -1 || len(h.server.State().Services) > 0 {
		t.Errorf("without one, GRPCPort is %v, and the host has %v", got, h.server.State().Services)
	}
}

func TestRejectionsAreRemembered(t *testing.T) {
	const allocation = "12345678-0000-0000-0000-000000000000"
	const id = "_nomad-task-" + allocation + "-group-g-db-tcp"
	h := newStandInHost(t)
	n, db := h.server.host.Nomad, catalog.Name{Namespace: catalog.DefaultNamespace, Name: "db"}
	for _, id := range []string{id, id, "not-from-nomad"} {
		h.call("team", h.server.register, "", `{"ID": "`+id+`", "Name": "db", "Port": "http"}`, http.StatusBadRequest)
	}
	n.noteResult(id, db, errNoServer) // says nothing about the registration
	if all := n.Rejections(); len(all) != 1 || all[0].Allocation != allocation || all[0].Service != db || !strings.HasPrefix(all[0].Reason, "Invalid service") {
		t.Errorf("got %+v", all)
	}
	if n.noteResult(id, db, nil); len(n.Rejections()) > 0 {
		t.Errorf("after a success, got %+v", n.Rejections())
	}
	for i := range maxRejections + 1 {
		n.noteResult("_nomad-task-"+strings.Repeat("x", i%30), catalog.Name{Name: strings.Repeat("x", i/30)}, denied("no"))
	}
	if got := len(n.Rejections()); got != maxRejections {
		t.Errorf("got %d rejections, want %d", got, maxRejections)
	}
}
