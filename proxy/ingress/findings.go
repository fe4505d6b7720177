package ingress

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// Findings are the problems of a gateway's sites and certificates, in no particular order.
type Findings struct {
	// Outages raise alerts, and Warnings don't.
	Outages, Warnings []catalog.Problem
	// Pending is set if an outage may be confirmed without further traffic.
	Pending bool
	// Unsaved is set if the gateway's Baselines have changed enough to be saved again.
	Unsaved bool

	service catalog.Name
}

// Findings returns the gateway's problems, given the outages that Review has just confirmed. service runs the gateway.
func (g *Gateway) Findings(service catalog.Name, confirmed []Outage, certs Certificates, now time.Time) Findings {
	f := Findings{service: service}
	lostCertificate := map[string]bool{}

	for _, o := range confirmed {
		f.Outages = append(f.Outages, g.Problem(service, o))
		lostCertificate[o.Site] = lostCertificate[o.Site] || o.Cause == NoCertificate
	}

	g.handshakes.review(g, certs, lostCertificate, now, &f)
	g.history.reviewTraffic(g, now, &f)

	return f
}

// Baselines are the certificates that a gateway's clients have accepted, and its sites' usual traffic. Their JSON
// lets the next process notice what changed during a restart. They hold no keys or client addresses.
type Baselines struct {
	Certificates []certificateWatch     `json:"certificates,omitempty"`
	Traffic      map[string]siteTraffic `json:"traffic,omitempty"`
}

// Baselines returns a copy of the gateway's baselines.
func (g *Gateway) Baselines() Baselines {
	b := Baselines{Traffic: map[string]siteTraffic{}}

	g.handshakes.mu.Lock()
	for _, w := range g.handshakes.watches {
		saved := *w
		if w.Probation != nil {
			saved.Probation = new(*w.Probation)
		}
		b.Certificates = append(b.Certificates, saved)
	}
	g.handshakes.mu.Unlock()

	g.history.mu.Lock()
	for site, t := range g.history.traffic {
		b.Traffic[site] = *t
	}
	g.history.mu.Unlock()

	return b
}

// RestoreBaselines continues from an earlier process's baselines.
func (g *Gateway) RestoreBaselines(b Baselines) {
	g.handshakes.mu.Lock()
	for _, w := range b.Certificates {
		w.compare()
		g.handshakes.add(&w)
	}
	g.handshakes.mu.Unlock()

	g.history.mu.Lock()
	for site, t := range b.Traffic {
		*g.history.trafficOf(site) = t
	}
	g.history.mu.Unlock()
}
