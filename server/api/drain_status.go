package api

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/resource"
)

// drainReporter serves the drain status of nodes and instances.
type drainReporter struct{ api *API }

func (r drainReporter) status(c *call) (any, error) {
	s, err := r.api.fresh(c)
	if err != nil {
		return nil, err
	}
	if _, err := c.item(s); err != nil {
		return nil, err
	}
	key := drainKey(c)
	drain, drained := drainOf(s, key)
	out := client.DrainStatus{
		Position: s.Position(), Services: []catalog.Name{}, Drained: drained, Since: drain.Value.Since, Sessions: []client.SessionGroup{},
		DrainRequest: client.DrainRequest{Reason: drain.Value.Reason, CloseSessionsWithin: drain.Value.CloseSessionsWithin},
	}
	for _, service := range resource.ServicesOn(s, key.Node) {
		if service == key.Service || key.ID == "" && c.may(acl.Read, acl.Service, resource.ServiceScope(service)) {
			out.Services = append(out.Services, service)
		}
	}
	r.addSessions(c, key, &out)
	return out, nil
}

// addSessions asks the node's proxies for their open sessions.
func (r drainReporter) addSessions(c *call, key catalog.InstanceKey, out *client.DrainStatus) {
	q := flow.Query{Want: flow.Sessions, Node: key.Node}
	if key.ID != "" {
		q.Destination = key.Service.String()
	}
	var response flow.Answer
	err := r.api.cfg.Ask(c.Context(), q, func(a flow.Answer) error {
		response = a
		return nil
	})
	if out.Incomplete = missingSessions(key.Node, &response); err != nil {
		out.Incomplete = err.Error()
	}
	for i := range response.Records {
		rec := &response.Records[i]
		if rec.Node != key.Node || key.ID != "" && rec.Endpoint != key.ID {
			continue
		}
		out.OpenSessions += rec.Calls
		if c.may(acl.Read, acl.Service, r.api.serviceOf(rec.Destination)) {
			out.Sessions = append(out.Sessions, client.SessionGroup{
				Source: rec.Source, Destination: rec.Destination, Instance: rec.Endpoint, Port: rec.Port, Count: rec.Calls, Since: rec.Time,
			})
		}
	}
	slices.SortFunc(out.Sessions, func(a, b client.SessionGroup) int {
		return cmp.Or(a.Since.Compare(b.Since), cmp.Compare(a.Source.String(), b.Source.String()))
	})
}

// missingSessions explains why a response may lack some of a node's sessions, or returns "".
func missingSessions(node string, response *flow.Answer) string {
	if response.Hosts == 0 {
		return "the agent on " + node + " is not connected to a reachable, up-to-date server"
	}
	for _, entry := range response.Silent {
		if strings.HasPrefix(entry, node+": ") { // the other entries are servers that the node isn't connected to
			return entry
		}
	}
	return ""
}
