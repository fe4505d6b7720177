package shapes_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A fleet is a caller and two hosts of the service api.
type fleet struct {
	*mesh
	*testing.T
	caller  *host
	hosts   []*host
	clients map[string]*http.Client
}

func apiRef() client.Ref {
	return client.Ref{Kind: client.KindService, Parts: []string{catalog.DefaultNamespace, "api"}}
}

func allow(ports ...string) intentions.Intention {
	return intentions.Intention{Source: "web", Destination: "api", Action: intentions.Allow, Ports: ports}
}

// newFleet starts both instances of an implicit service, which is deleted when the test ends.
func (m *mesh) newFleet(t *testing.T, ports string) *fleet {
	t.Helper()
	f := &fleet{mesh: m, T: t, caller: newHost(t), hosts: []*host{newHost(t), newHost(t)}, clients: map[string]*http.Client{}}
	for name, transport := range map[string]*http.Transport{
		"new h1": {DisableKeepAlives: true}, "pooled h1": {}, "new h2": {Protocols: protocols("h2"), DisableKeepAlives: true}, "pooled h2": {Protocols: protocols("h2")},
	} {
		f.clients[name] = &http.Client{Transport: transport, Timeout: check.Timeout}
		t.Cleanup(transport.CloseIdleConnections)
	}
	f.caller.definition = &catalog.Definition{Name: "web", Upstreams: []catalog.Upstream{{Service: "api", LocalPort: f.caller.address.Port()}}}
	m.register(t)
	if _, err := m.api.Delete(t.Context(), apiRef(), client.AnyRevision); client.CodeOf(err) != client.CodeNotFound {
		check.NoError(t, err)
	}
	m.apply(t, client.KindIntention, allow())
	for i, h := range f.hosts {
		h.definition = new(m.definition(fmt.Sprint("i", i), ports))
	}
	m.register(t, f.hosts...)
	seen := m.seen(t)
	for _, h := range append(f.hosts, f.caller) {
		m.learn(t, h, seen)
	}
	return f
}

// call returns the status and body of a request, or its error.
func (f *fleet) call(via, path string) string {
	// A client doesn't retry a POST, so no lost request is hidden.
	response, err := f.clients[via].Post(fmt.Sprintf("http://%s%s", f.caller.address, path), "text/plain", strings.NewReader("x"))
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close() //nolint:errcheck // only read
	body, _ := io.ReadAll(response.Body)
	return fmt.Sprintf("%d %s", response.StatusCode, body)
}

// probe checks that every kind of client reaches the default port.
func (f *fleet) probe(when string) {
	f.Helper()
	for via := range f.clients {
		for range 2 {
			if got := f.call(via, "/"); got != "200 main" {
				f.Fatalf("%s, %s: %s", when, via, got)
			}
		}
	}
}

// spread lets the proxies learn of a change one after the other, and probes in between, until the hosts register nothing new.
func (f *fleet) spread(what string) {
	f.Helper()
	for again := true; again; {
		seen := f.seen(f.T)
		f.learn(f.T, f.caller, seen)
		f.probe(what + ", known only to the caller")
		again = false
		for _, h := range f.hosts {
			before := h.alias
			f.learn(f.T, h, seen)
			again = again || h.alias != before
		}
		if f.probe(what + ", known to all"); again {
			f.register(f.T, f.hosts...)
		}
	}
}

// edit changes a running instance. Its own proxy learns first.
func (f *fleet) edit(i int, ports string) {
	f.Helper()
	h := f.hosts[i]
	h.definition = new(f.definition(h.definition.ID, ports))
	f.learn(f.T, h, f.seen(f.T))
	f.probe("an edit known only to its host")
	f.register(f.T, f.hosts...)
	f.spread("an edit")
}

// replace starts a new instance next to an old one, and then deregisters the old one.
func (f *fleet) replace(i int, ports string) {
	f.Helper()
	h := newHost(f.T)
	h.definition = new(f.definition(fmt.Sprint("new", i), ports))
	f.learn(f.T, h, f.seen(f.T))
	f.hosts = append(f.hosts, h)
	f.register(f.T, f.hosts...)
	f.spread("a new instance")
	f.hosts[i], f.hosts = h, f.hosts[:len(f.hosts)-1]
	f.register(f.T, f.hosts...)
	f.spread("a stopped instance")
}

func (f *fleet) declare(ports string, more ...client.Resource) {
	f.Helper()
	f.apply(f.T, client.KindService, f.definition("", ports).Service(), more...)
	f.spread("a write to the service")
}

func (f *fleet) stored() (spec catalog.Service, status client.ServiceStatus) {
	item := check.Must(f.api.Get(f.Context(), apiRef()))
	check.NoError(f, json.Unmarshal(item.Spec, &spec))
	check.NoError(f, json.Unmarshal(item.Status, &status))
	return spec, status
}

// change moves the fleet to other ports. The service is written before the step with the index write, or never if that is negative.
func (f *fleet) change(from, to string, write int, step func(*fleet, int, string)) {
	f.Helper()
	if write >= 0 {
		f.declare(from)
	}
	for i := range 3 {
		if i == write {
			f.declare(to)
		}
		if i < 2 {
			step(f, i, to)
		}
	}
	want := f.definition("", to).Service()
	if before, after := f.definition("", from).Ports[0], want.Ports[0]; write < 0 && before.Protocol.HTTP() && !after.Protocol.HTTP() {
		want.Ports[0].Protocol = before.Protocol
	}
	check.Within(f, check.Timeout, "the service has its new ports", func() string {
		if spec, _ := f.stored(); spec.Agrees(want) != nil {
			return spec.Agrees(want).Error()
		}
		return ""
	})
	f.spread("the end")
	if _, status := f.stored(); status.Implicit != (write < 0) || write >= 0 && len(status.Differences) > 0 {
		f.Errorf("status: %+v", status)
	}
}

func changes() (all [][2]string) {
	for _, from := range []string{"tcp", "auto", "http", "http2", "grpc"} {
		for _, to := range []string{"tcp", "auto", "http", "http2", "grpc"} {
			if from != to && (check.Full() || from != "http2" && to != "http2") { // the proxies treat http2 like grpc
				all = append(all, [2]string{"default:" + from, "default:" + to})
			}
		}
	}
	for _, pair := range [][2]string{
		{"default:http", "default:http admin:http"}, {"default:tcp", "web:tcp admin:tcp"}, {"default:http", "web:grpc admin:http"}, {"default:tcp", "web:http"},
	} {
		all = append(all, pair, [2]string{pair[1], pair[0]})
	}
	return all
}

// TestChanges makes each change in each order, and loses no request on the way.
func TestChanges(t *testing.T) {
	// Without FULL=1, each change runs in a sample of the orders.
	sampled := func(change, write, step int) bool {
		if testing.Short() {
			return change%8 == 2*(write+1)+step // one of the eight, in turn
		}

		return (change+write+step)%2 == 0
	}

	m := newMesh(t)
	for n, c := range changes() {
		for write, order := range map[int]string{-1: "implicit", 0: "service first", 1: "service between", 2: "service last"} {
			for i, step := range []func(*fleet, int, string){(*fleet).edit, (*fleet).replace} {
				if check.Full() || sampled(n, write, i) {
					t.Run(fmt.Sprintf("%s to %s, %s, %s", c[0], c[1], order, []string{"edited", "replaced"}[i]), func(t *testing.T) {
						m.newFleet(t, c[0]).change(c[0], c[1], write, step)
					})
				}
			}
		}
	}
	t.Run("a policy moves to the new name", func(t *testing.T) { testRenamedPolicy(m.newFleet(t, "default:http")) })
	t.Run("HTTP rules hold", func(t *testing.T) { testHTTPRules(m.newFleet(t, "default:http")) })
	t.Run("ownership", func(t *testing.T) { testOwnership(m.newFleet(t, "default:http")) })
	t.Run("a filter outlasts its port", func(t *testing.T) { testRemovedPort(m.newFleet(t, "default:http admin:http")) })
}

// testRemovedPort removes a filtered port from the service before the hosts.
func testRemovedPort(f *fleet) {
	filtering := func(ports ...string) traffic.ServicePolicy {
		return traffic.ServicePolicy{Name: "api", Filters: []traffic.Filter{{Name: "audit", Ports: ports}}}
	}
	f.apply(f.T, client.KindServicePolicy, filtering("default", "admin"))
	f.apply(f.T, client.KindService, f.definition("", "default:http").Service())
	_, err := f.api.Apply(f.Context(), client.ApplyRequest{Resources: []client.Resource{resource(client.KindServicePolicy, filtering("default"))}})
	if client.CodeOf(err) != client.CodeConflict {
		f.Errorf("dropping a port that is still served: %v", err)
	}
	for _, h := range f.hosts {
		h.definition = new(f.definition(h.definition.ID, "default:http"))
	}
	f.register(f.T, f.hosts...)
	f.apply(f.T, client.KindServicePolicy, filtering("default"))
	_, err = f.api.Delete(f.Context(), client.Ref{Kind: client.KindServicePolicy, Parts: apiRef().Parts}, client.AnyRevision)
	check.NoError(f, err)
}

func testRenamedPolicy(f *fleet) {
	f.apply(f.T, client.KindIntention, allow("default"))
	f.edit(0, "web:http admin:http")
	f.declare("web:http admin:http", resource(client.KindIntention, allow("web")))
	f.edit(1, "web:http admin:http")
}

// testHTTPRules checks that an instance that declares tcp is no way around a rule.
func testHTTPRules(f *fleet) {
	f.apply(f.T, client.KindIntention, intentions.Intention{Source: "web", Destination: "api", Rules: []intentions.Rule{{Action: intentions.Allow, Path: "/"}}})
	for i := range f.hosts {
		f.edit(i, "default:tcp")
		for via := range f.clients {
			if got := f.call(via, "/secret"); !strings.HasPrefix(got, "403 ") {
				f.Errorf("%s: %s", via, got)
			}
		}
	}
	if _, status := f.stored(); len(status.Differences) != 1 || !strings.Contains(status.Differences[0].Text, "callers keep using HTTP") {
		f.Errorf("status: %+v", status)
	}
	result := check.Must(f.api.Apply(f.Context(), client.ApplyRequest{Resources: []client.Resource{resource(client.KindService, f.definition("", "default:tcp").Service())}}))
	if !slices.ContainsFunc(result.Warnings, func(w string) bool { return strings.Contains(w, "will deny connections that are not HTTP") }) {
		f.Errorf("warnings: %q", result.Warnings)
	}
	f.learn(f.T, f.caller, f.seen(f.T))
	if got := f.call("new h1", "/secret"); strings.HasPrefix(got, "200") {
		f.Errorf("a TCP connection bypassed the rule: %s", got)
	}
}

// testOwnership makes the calls with which Terraform and Ansible adopt and destroy a running service.
func testOwnership(f *fleet) {
	item := check.Must(f.api.Get(f.Context(), apiRef()))
	if _, err := f.api.Delete(f.Context(), apiRef(), client.AnyRevision); client.CodeOf(err) != client.CodeConflict {
		f.Errorf("deleting a running implicit service: %v", err)
	}
	for i, want := range []string{client.ChangeUpdated, client.ChangeUpdated, client.ChangeUnchanged} {
		request := client.ApplyRequest{Resources: []client.Resource{resource(client.KindService, item.Spec)}, DryRun: i == 0}
		if got := check.Must(f.api.Apply(f.Context(), request)).Changes[0].Change; got != want {
			f.Errorf("write %d of the same spec: got %s, want %s", i, got, want)
		}
	}
	if _, status := f.stored(); status.Implicit {
		f.Error("an unchanged write didn't declare the service")
	}
	result := check.Must(f.api.Delete(f.Context(), apiRef(), client.AnyRevision))
	if _, status := f.stored(); !status.Implicit || len(result.Warnings) != 1 {
		f.Errorf("after a deletion: %+v, warnings %q", status, result.Warnings)
	}
	f.spread("a deletion")
	if _, absent := f.seen(f.T).Get(view.Upstream(service("web"), service("api")), "absent"); absent {
		f.Error("callers see a running service as absent")
	}
}
