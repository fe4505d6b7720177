package dataplane

import (
	"errors"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/filterchain"
	"github.com/meshd/meshd/proxy/l7"
)

// admission holds the checks that a port's traffic must pass after the intentions. Each is optional.
type admission struct {
	authorizer *authorizer
	limiter    *limitService
	filters    filterchain.Chain
	// noHTTP explains why the filters can't handle HTTP requests. It is empty if they can.
	noHTTP string
}

// authorizer is a compiled traffic.ExtAuthz.
type authorizer struct {
	*remote
	paths   *intentions.PathSet
	context map[string]string
	// since is when the server first appeared in a plan.
	since    time.Time
	duration prometheus.Observer
}

// limitService is a compiled traffic.RateLimitService.
type limitService struct {
	*remote
	spec *traffic.RateLimitService
}

// compileAdmission gives a port its authorizer and rate limit service. name is its key in snapshot.inbounds.
func (c *compiler) compileAdmission(name string, in *inboundRoute) (err error) {
	spec, limit := c.s.policy(in.destination).spec.Admission.For(in.Port), in.traffic.RateLimitService
	if spec.IsZero() && limit == nil {
		return nil
	}
	in.admission = &admission{}
	if limit != nil {
		server, err := c.remote(in, limit.Remote, traffic.RateLimitTimeout)
		if err != nil {
			return err
		}
		in.admission.limiter = &limitService{server, limit}
	}
	if spec.ExtAuthz != nil {
		in.admission.authorizer, err = c.authorizer(in, spec.ExtAuthz, c.before.inbounds[name].authorizer())
	}
	return err
}

func (c *compiler) authorizer(in *inboundRoute, spec *traffic.ExtAuthz, before *authorizer) (*authorizer, error) {
	server, err := c.remote(in, spec.Remote, traffic.AuthzTimeout)
	paths, badPaths := intentions.NewPathSet(spec.Paths, spec.ExceptPaths)
	z := &authorizer{
		remote: server, paths: paths, context: spec.Context, since: time.Now(),
		duration: c.plane.telemetry.callouts.AuthzDuration.WithLabelValues(in.destination.String()),
	}
	if before != nil && before.Service == spec.Service {
		z.since = before.since
	}
	return z, errors.Join(err, badPaths)
}

// authorizer returns the port's authorizer, or nil. in may be nil.
func (in *inboundRoute) authorizer() *authorizer {
	if in == nil || in.admission == nil {
		return nil
	}
	return in.admission.authorizer
}

// attachFilters attaches filters to new ports, which must include all that have any. It stops filters that are no longer needed, so the
// snapshot must not be rejected afterward.
func (s *snapshot) attachFilters(ports map[string]*inboundRoute, filters *filterchain.Set) {
	for _, in := range ports {
		if a := in.admission; a != nil {
			a.filters = filters.Chain(in.destination, s.policy(in.destination).spec.Admission.For(in.Port).Filters)
			a.noHTTP = a.filters.LackForHTTP()
		}
	}
	filters.Commit()
}

// needs returns the stages that a request must go through, or the error to reject it with.
func (a *admission) needs(r *request, in *inboundRoute) (n needs, _ *l7.Error) {
	head := &r.ex.Request
	if a.noHTTP != "" {
		return 0, &l7.Error{Reason: l7.FilterMissing, Detail: a.noHTTP}
	}
	if a.authorizer != nil && a.authorizer.paths.Has(head.PolicyPath, head.Readings) {
		n |= withAuthorizer
	}
	if len(a.filters) > 0 {
		n |= withFilters
	}
	// Authorizers and filters see a single path, so it must be the one that the application will see.
	if _, one := intentions.OnePath(head.PolicyPath, head.Readings); n != 0 && !one {
		const why = "the request is subject to an authorizer or a filter"
		if r.opaque {
			return 0, head.RefuseOpaque(why)
		}
		return 0, &l7.Error{Reason: l7.BadRequest, Detail: "the path is ambiguous: applications may interpret it differently, and " + why}
	}
	if a.limiter != nil && !in.expectsMirror(r) { // the original has already consumed quota
		n |= withLimitService
	}
	return n, nil
}

// refusesSession returns the reason and cause if the port can't accept non-HTTP traffic, and empty values otherwise.
func (in *inboundRoute) refusesSession() (reason Reason, cause string) {
	switch a := in.admission; {
	case a == nil:
		return "", ""
	case a.authorizer != nil:
		return ReasonNotHTTP, "the port uses ext_authz, which can only authorize HTTP requests"
	case len(a.filters) > 0 && (in.Egress || in.Protocol == catalog.ProtocolUDP):
		return ReasonFilterMissing, "the port has filters, which do not support UDP or egress tunnels"
	default:
		if cause = a.filters.LackForTCP(); cause != "" {
			reason = ReasonFilterMissing
		}
		return reason, cause
	}
}

// stricterThan reports whether the port now requires checks that a TCP session didn't pass when it started. passed may be nil.
func (a *admission) stricterThan(passed *admission) bool {
	if passed == nil {
		passed = &admission{}
	}
	return a != nil && (a.authorizer != nil || !a.filters.Within(passed.filters))
}
