package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/proxy/ingress"
	"github.com/meshd/meshd/proxy/l7"
)

// siteLink returns where the results of a site are counted. The name is empty if no site matched.
func (g *ingressGateway) siteLink(name string) meter.Link {
	link := meter.Link{Source: g.Source, Destination: g.Source, Instance: name}
	if service, ok := g.services[name]; ok {
		link.Destination = service
	}

	return link
}

// acceptedBy returns the counter for the calls that a site has admitted, and that ended with a result.
func (s *ingressShared) acceptedBy(l *ingressListener, site *ingress.Site, result flow.Result) *meter.Counter {
	if outcome := result.Outcome(); outcome == flow.OutcomeError || result.Session && outcome.Rejected() {
		l.ServiceFailed(site)
	}

	results := l.of.sites[site.ID].results

	edge := results.Load()
	if edge == nil {
		edge = results.Store(s.telemetry.flows.meter.Edge(l.of.siteLink(site.Name)))
	}

	o := meter.Outcome{Side: tally.Ejection, Reason: tally.SiteAccepted, Decision: result.Verdict, Class: result.Class}

	return edge.Counter(&o)
}

// countRequest counts a finished request for its site, unless the handler has counted it as a rejection.
func (s *ingressShared) countRequest(rec *l7.Record) {
	r, handled := rec.User.(*request)
	if !handled {
		s.countMalformed(rec)
		return
	}

	in := r.ingress
	if !in.inUse() || in.unadmitted || in.edge.Site == nil {
		return
	}

	r.completeStatus(rec)
	result := s.telemetry.flows.requestResult(flow.Outbound, rec, r)
	s.acceptedBy(in.listener, in.edge.Site, result).Request(rec.Duration)
}

// countMalformed counts a request that the HTTP server rejected before it called the handler.
func (s *ingressShared) countMalformed(rec *l7.Record) {
	c, ok := rec.ConnUser.(*connection)
	if !ok || rec.Status < 400 {
		return
	}

	if l := c.ingressListener(s.telemetry.plan.current()); l != nil {
		rejection := ingress.Rejection{Cause: ingress.Malformed, Peer: &c.ingress.peer, Host: c.serverName}
		s.rejectedBy(l, "", rejection).Request(0)
	}
}

// countRefusal counts a rejected request or connection. site may be nil.
func (s *ingressShared) countRefusal(l *ingressListener, site *ingress.Site, rejection ingress.Rejection) {
	name := ""
	if site != nil {
		name = site.Name
	}

	counter := s.rejectedBy(l, name, rejection)
	if rejection.Request != nil {
		counter.Request(0)
	} else {
		counter.Session()
	}

	s.refusals.WithLabelValues(l.of.name.String(), name, string(rejection.Cause)).Inc()
}

// rejectedBy reports a rejection to its gateway, and returns its counter.
func (s *ingressShared) rejectedBy(l *ingressListener, site string, rejection ingress.Rejection) *meter.Counter {
	servedBy := l.Rejected(rejection, s.certificates, time.Now())
	if servedBy != "" {
		site = servedBy
	}

	o := meter.Outcome{Side: tally.Ejection, Decision: flow.Refused}
	o.Reason = tally.SiteRejected(string(rejection.Cause), servedBy != "")
	if rejection.Cause.IsLimit() {
		o.Decision = flow.Limited
	}

	return s.telemetry.flows.meter.Edge(l.of.siteLink(site)).Counter(&o)
}
