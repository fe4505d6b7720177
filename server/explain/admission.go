package explain

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// The gRPC methods that proxies call. Package callout also defines them, but importing it would pull the proxy's HTTP code into the server.
const (
	checkMethod     = "/envoy.service.auth.v3.Authorization/Check"
	rateLimitMethod = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"
)

// addAdmission explains the checks between the intentions and the application, for a request that the intentions allow. q is the request as
// the destination's proxy sees it.
func (e *explanation) addAdmission(q *Question) {
	specs := state.Specs(q.State)(q.Destination)
	port := specs.PortName(q.Port)
	a, asked := specs.Policy.Admission().For(port), false
	if z := a.ExtAuthz; z != nil {
		if !q.servesHTTP() {
			e.Verdict = "DENIED by ext_authz"
			e.fact(client.FactFail, "port %s uses ext_authz, which denies all non-HTTP traffic", port)
			return
		}
		asked = e.addAuthorizer(q, z)
	}
	if h := q.HTTP; h != nil && (asked || len(a.Filters) > 0) {
		if _, one := intentions.OnePath(h.Path, h.Readings); !one {
			e.Verdict = "REFUSED for its path"
			e.fact(client.FactFail, "this path is ambiguous and would be checked by an authorizer or filter, so the request is rejected with status 400")
		}
	}
	if s := specs.Policy.RateLimitService; s != nil && s.Ports.Has(port) && q.servesHTTP() {
		name := q.policyText(s.Where(), "of "+q.Destination.Short())
		if why := q.unreachable(s.Remote, rateLimitMethod); why != "" {
			e.fact(client.FactWarn, "rate limit service %s is unavailable, so its limits are not applied: %s", name, q.policyText(why, hiddenDetails))
		} else {
			e.fact(client.FactOK, "rate limit service %s counts each request%s", name, q.policyText(" in domain "+s.Domain, ""))
		}
	}
	for _, f := range a.Filters {
		name := q.policyText(f.Name, "of "+q.Destination.Short())
		e.fact(client.FactOK, "filter %s runs next and may reject the request; a mesh-proxy built without this filter rejects all requests", name)
	}
}

// addAuthorizer explains the authorizer's role, and reports whether it is called for the request.
func (e *explanation) addAuthorizer(q *Question, z *traffic.ExtAuthz) bool {
	name := q.policyText(z.Where(), "of "+q.Destination.Short())
	paths, err := intentions.NewPathSet(z.Paths, z.ExceptPaths)
	if h := q.HTTP; h != nil && err == nil && !paths.Has(h.Path, h.Readings) {
		e.fact(client.FactOK, "authorizer %s is skipped for this path", name)
		return false
	}
	if why := q.unreachable(z.Remote, checkMethod); why != "" {
		e.Verdict = verdictUnserved
		e.fact(client.FactFail, "authorizer %s is unavailable, so requests fail with 503 authz-unavailable: %s", name, q.policyText(why, hiddenDetails))
		return true
	}
	if e.Works {
		e.Verdict = "ALLOWED, if the authorizer agrees"
	}
	e.fact(client.FactOK, "authorizer %s then checks each request; explain does not call it", name)
	return true
}

// unreachable returns why the destination's proxies can't call a method on a remote server, or "". The servers know nothing about local
// addresses. The call is routed like any other, so another service or a peer mesh may handle it.
func (q *Question) unreachable(r traffic.Remote, method string) string {
	service, ok := r.Ref()
	if !ok {
		return ""
	}
	call := &Question{State: q.State, TrustDomain: q.TrustDomain, Path: method}
	call.Source = spiffe.Service(q.TrustDomain, q.Destination.Namespace, q.Destination.Name)
	call.Destination, call.Port, call.Now = service, state.Specs(q.State)(service).PortName(r.Port), q.Now
	call.HTTP = &intentions.HTTPRequest{
		Method: "POST", Path: method, Headers: Headers{"host": {service.Name}, "content-type": {"application/grpc"}, "te": {"trailers"}},
	}
	if !call.mayCall(service) {
		return call.whyDenied(service) + ": " + AllowCommand(q.State, q.Destination.Short(), service.Short())
	}
	why := "it has no healthy instance"
	for _, there := range call.arrivals() {
		access := there.Decide()
		if access.Allowed {
			return ""
		}
		why = "the request POST " + method + " is denied: " + access.Text
	}
	return why
}

// arrivals returns the request as it arrives at each target that gets a share of it and has an instance.
func (q *Question) arrivals() (arrivals []*Question) {
	r := q.routing()
	if r == nil {
		if len(q.instancesOf(traffic.Target{Service: q.Destination, Port: q.Port})) == 0 {
			return nil
		}
		return []*Question{q}
	}
	choices, why := r.Outcomes(&r.request, r)
	if choices[0].Action.Redirect != nil {
		return nil
	}
	for _, w := range r.ways(choices, why) {
		if w.usable() {
			arrivals = append(arrivals, q.forwarded(w.Action, w.target))
		}
	}
	return arrivals
}

// AuthorizerAlerts returns alerts for running services whose proxies can't reach their authorizer, before any request fails as a result.
func AuthorizerAlerts(s *state.Snapshot, trustDomain string, now time.Time) (alerts []client.Alert) {
	for name, rec := range state.ServicePolicies.All(s) {
		z := rec.Value.ExtAuthz
		if z == nil || !runs(s, name) {
			continue
		}
		q := Question{State: s, TrustDomain: trustDomain}
		q.Destination, q.Now = name, now
		if why := q.unreachable(z.Remote, checkMethod); why != "" {
			alerts = append(alerts, client.Alert{
				ID: "authorizer/" + name.String(), Code: "authorizer", Severity: client.FactFail, Service: name.String(), Cause: why,
				Summary: fmt.Sprintf("service %s cannot reach its authorizer %s, so requests fail with 503", name.Short(), z.Where()),
				Remedy:  "start the authorizer, and allow the service to call it",
			})
		}
	}
	return alerts
}

func runs(s *state.Snapshot, service catalog.Name) bool {
	for range s.InstancesOf(service) {
		return true
	}
	return false
}

// warnOfRemotes warns about remote servers in a service's policy that the service may not call once the transaction commits.
func warnOfRemotes(p *catalog.Problems, tx *state.Tx, service catalog.Name) {
	from := intentions.Key{SourceNamespace: service.Namespace, Source: service.Name}
	for _, to := range state.Specs(tx.Peek())(service).Policy.WithAsked(nil) {
		if !admits(tx, labelsTo(tx, to), from, to) {
			p.Add("", "intentions do not allow %s to call %s: %s",
				service.Short(), to.Short(), AllowCommand(tx.Peek(), service.Short(), to.Short()))
		}
	}
}
