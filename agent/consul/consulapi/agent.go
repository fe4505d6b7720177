package consulapi

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// apiVersion is the Consul version reported to clients, which use it to decide which endpoints to call.
const apiVersion = "1.22.0"

func (s *Server) self(*call) (any, error) {
	address, _ := splitAddress(s.host.MeshAddress())
	return map[string]any{
		"Config": map[string]any{
			"Datacenter": s.cfg.Datacenter, "PrimaryDatacenter": s.cfg.Datacenter, "NodeName": s.host.Node, "NodeID": nodeID(s.host.Node),
			"Server": false, "Version": apiVersion, "Revision": "meshd " + s.host.Version,
		},
		"DebugConfig": debugConfig(&s.host),
		"Member":      s.member(node{name: s.host.Node, address: address}), "Meta": map[string]string{},
		"Stats": map[string]any{"consul": map[string]string{"server": "false", "leader_addr": s.host.View.Status().Server}},
	}, nil
}

// leader returns the agent's server. The agent is connected to one only while the cluster has a leader.
func (s *Server) leader(*call) (any, error) { return s.host.View.Status().Server, nil }

func (s *Server) peers(*call) (any, error) {
	if server := s.host.View.Status().Server; server != "" {
		return []string{server}, nil
	}
	return nil, errNoServer
}

func (s *Server) agentServices(c *call) (any, error) {
	match, err := filterOf[*api.AgentService](c)
	if err != nil {
		return nil, err
	}
	all := map[string]*api.AgentService{}
	for _, l := range withSidecars(s, s.locals(c, withoutChecks)) {
		if match(l.service) {
			all[l.service.ID] = l.service
		}
	}
	return all, nil
}

func (s *Server) agentChecks(c *call) (any, error) {
	match, err := filterOf[*api.HealthCheck](c)
	if err != nil {
		return nil, err
	}
	all := map[string]*checkRow{}
	for _, l := range append(s.locals(c, withChecks), local{checks: s.NodeChecks.visible(c)}) {
		for _, one := range l.checks {
			if match(one) {
				all[one.CheckID] = new(checkRowOf(one))
			}
		}
	}
	return all, nil
}

func unknownService(id string) error { return fail(http.StatusNotFound, "Unknown service ID %q", id) }

func unknownCheck(id string) error { return fail(http.StatusNotFound, "Unknown check ID %q", id) }

func notTTL(id string) error {
	return fail(http.StatusBadRequest, "check %q: %v", id, check.ErrNotTTL)
}

// agentService blocks on a hash of the content, not on an index.
func (s *Server) agentService(c *call) (any, error) {
	_, wait, cancel, err := c.blocking()
	if err != nil {
		return nil, err
	}
	defer cancel()
	id := c.PathValue("id")
	for {
		changed := s.host.Services().Changed()
		all := localsWithID(s, c, id)
		if parent, isSidecar := strings.CutSuffix(id, nomad.SidecarSuffix); isSidecar && len(all) == 0 {
			all = withSidecars(s, localsWithID(s, c, parent))
		}
		at := slices.IndexFunc(all, func(l local) bool { return l.service.ID == id })
		if at < 0 {
			return nil, unknownService(id)
		}
		service := all[at].service
		data, err := json.Marshal(service)
		sum := sha256.Sum256(data)
		if service.ContentHash = hex.EncodeToString(sum[:8]); service.ContentHash != c.query.Get("hash") || wait.Err() != nil {
			c.out.Header().Set("X-Consul-ContentHash", service.ContentHash)
			return service, err
		}
		select {
		case <-changed:
		case <-wait.Done():
		}
		if err := c.who.confirmOrCached(c.Context()); err != nil {
			return nil, err
		}
	}
}

// agentHealth reports the health of one instance, or of a service's local instances, as an HTTP status for load balancers.
func (s *Server) agentHealth(c *call) (any, error) {
	var found []local
	if id := c.PathValue("id"); id != "" {
		found = localsWithID(s, c, id)
	} else {
		found = localsNamed(s, c, c.service())
	}
	var rows []api.AgentServiceChecksInfo
	var all api.HealthChecks
	for _, l := range found {
		checks := append(append(api.HealthChecks{}, l.checks...), s.NodeChecks.visible(c)...)
		rows, all = append(rows, api.AgentServiceChecksInfo{AggregatedStatus: checks.AggregatedStatus(), Service: l.service, Checks: checks}), append(all, checks...)
	}
	status := all.AggregatedStatus()
	c.status = cmp.Or(map[string]int{api.HealthPassing: http.StatusOK, api.HealthWarning: http.StatusTooManyRequests}[status], http.StatusServiceUnavailable)
	switch {
	case len(rows) == 0:
		return nil, unknownService(c.PathValue("id") + c.PathValue("name"))
	case c.query.Get("format") == "text" || c.Header.Get("Accept") == "text/plain":
		return plain(status), nil
	case c.service().IsZero():
		return rows[0], nil
	}
	return rows, nil
}

func (s *Server) reporter(health catalog.Health) handler {
	return func(c *call) (any, error) { return nil, s.report(c, health, c.query.Get("note")) }
}

func (s *Server) updateCheck(c *call) (any, error) {
	o, err := c.body()
	if err != nil {
		return nil, err
	}
	return nil, s.report(c, catalog.Health(o.Text("Status")), o.Text("Output"))
}

// report records the result of a TTL check. An application whose Consul file was imported still refers
// to the check by its old ID, which is now the check's name.
func (s *Server) report(c *call, health catalog.Health, output string) error {
	id := c.PathValue("id")
	var found []local
	for _, l := range localsForCheck(s, c, id) {
		if l.names[id] != "" {
			found = []local{l}
			break
		}
		if slices.ContainsFunc(s.host.Checks.States(l.key), func(state check.State) bool { return state.Name == consul.CheckName(id) }) {
			found = append(found, l)
		}
	}
	if own, ok := s.NodeChecks.find(id); ok && (len(found) != 1 || found[0].names[id] == "") {
		return s.NodeChecks.report(c, own, health, output)
	}
	if len(found) == 0 {
		return s.NodeChecks.reportImported(c, s.hosted, id, health, output)
	}
	if len(found) != 1 {
		return unknownCheck(id)
	}
	l := found[0]
	r := s.registered().get(registrationKey(c.namespace(), l.service.ID))

	err := c.who.owns(l.ref)
	if l.origin == r.origin() {
		err = c.who.manages(&r)
	}
	if err != nil {
		return err
	}
	if slices.ContainsFunc(r.Checks, func(own consul.Check) bool { return own.ID == id && own.Type != "" }) {
		return notTTL(id)
	}
	if err := s.host.Checks.Report(l.key, cmp.Or(l.names[id], consul.CheckName(id)), health, output); err != nil {
		return fail(http.StatusBadRequest, "%v", err)
	}
	return nil
}
