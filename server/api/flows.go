package api

import (
	"errors"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

var (
	windowStart = parameter{"since", "Start of the time range: an RFC 3339 time, or a duration before now such as 10m or 7d", text}
	windowEnd   = parameter{"until", "End of the time range, in the same format as since (default: now)", text}
)

func windowParameters() []parameter {
	return append(flowParameters("src", "dst"), windowStart, windowEnd,
		parameter{"by", "Group by edge (the default), service, call, endpoint, status, instance, site, time or cut. " +
			"For the destination, call and endpoint require service:tap, and instance requires service:read. With site, gateway:read also " +
			"grants a gateway's rows. The status, method and path filters don't work with instance, site or cut", text},
		parameter{"status", "Include only requests with this status code, such as 401, or class, such as 5xx", text},
		parameter{"method", "Include only requests with this HTTP method. Requires service:tap", text},
		parameter{"path", "Include only requests whose path template has this prefix. Requires service:tap", text},
		parameter{"step", "Minimum step size for by=time (default: a sixtieth of the range). A response has at most about 360 steps. " +
			"With by=instance, setting it returns a flow for each instance and step that had traffic", text},
		parameter{"callers", "Include only traffic recorded by the callers' proxies", boolean},
		parameter{"observed", "Include only calls whose outcome would change if intentions in observe mode were enforced", boolean},
		parameter{"sort", "Sort by calls (the default), errors, latency or last", text},
		parameter{"limit", "Maximum number of results", integer(0, 0)})
}

// memoryError translates a traffic history error.
func memoryError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, flow.ErrQuery):
		return &client.Error{Code: client.CodeInvalid, Message: err.Error()}
	default:
		return &client.Error{Code: client.CodeUnavailable, Message: err.Error(), Next: "try again in a moment"}
	}
}

func (a *API) flows(c *call) (any, error) {
	w, err := flow.ParseWindow(c.URL.Query(), a.cfg.Now())
	if err != nil {
		return nil, memoryError(err)
	}
	return a.report(c, w)
}

// report returns what the caller may see of a window.
func (a *API) report(c *call, w flow.Window) (flow.Report, error) {
	if w.RevealsEndpoints() {
		if err := c.authorize(acl.Tap, acl.Service, tapped(c.Request)); err != nil {
			return flow.Report{}, err
		}
	}
	report, err := a.cfg.Flows.CurrentReport(c.Context(), a.flowReader(c, w), w)
	return report, memoryError(err)
}

// flowReader applies the same permissions as top and tap: counts require read access to either side, and paths require tap access to the
// destination.
func (a *API) flowReader(c *call, w flow.Window) flowhistory.Reader {
	reader := flowhistory.Reader{
		TCP:  true,
		Node: c.seesNode,
		Call: func(one *flow.Call) bool {
			if w.RevealsEndpoints() {
				return c.may(acl.Tap, acl.Service, a.serviceOf(one.Destination))
			}
			if w.By == flow.BySite && c.may(acl.Read, resource.ACLResource(client.KindGateway), a.serviceOf(one.Source)) {
				return true
			}
			return c.may(acl.Read, acl.Service, a.serviceOf(one.Destination)) ||
				w.By != flow.ByInstance && c.may(acl.Read, acl.Service, a.serviceOf(one.Source))
		},
	}
	if w.By == flow.ByTime && !c.may(acl.Read, acl.Service, acl.Request{}) {
		reader.Services = []catalog.Name{}
		for name := range state.Services.All(a.cfg.State.Snapshot()) {
			if c.may(acl.Read, acl.Service, resource.ServiceScope(name)) {
				reader.Services = append(reader.Services, name)
			}
		}
	}
	return reader
}
