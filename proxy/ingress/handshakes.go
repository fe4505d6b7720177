package ingress

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/certstore"
)

// maxWatches limits the hostnames whose certificates a gateway watches. They come from its sites and certificates,
// never from its clients.
const maxWatches = 4096

type watchKey struct{ site, host string }

// handshakes holds what clients have made of a gateway's certificates. It survives spec changes.
type handshakes struct {
	mu      sync.Mutex
	watches map[watchKey]*certificateWatch
	unsaved bool
}

// A Handshake is a full TLS handshake that has completed. Many clients verify the certificate only afterward, so it
// proves nothing until the client uses the connection.
type Handshake struct {
	all       *handshakes
	watch     *certificateWatch
	probation *probation // the watch's, at the time of the handshake
	client    fingerprint
}

// Handshaken records a completed handshake that didn't resume a session. It returns nil if no site has the server name.
func (l *Listener) Handshaken(p *Peer, serverName string, certificates Certificates, now time.Time) *Handshake {
	all := &l.gateway.handshakes
	all.mu.Lock()
	defer all.mu.Unlock()

	w := all.watchFor(l, serverName, certificates, now)
	if w == nil {
		return nil
	}

	return &Handshake{all: all, watch: w, probation: w.Probation, client: emptyFingerprint.from(p.key)}
}

// Finish records whether the client used the connection, or closed it without a request. h may be nil.
func (h *Handshake) Finish(used bool, now time.Time) {
	if h == nil {
		return
	}

	h.all.mu.Lock()
	defer h.all.mu.Unlock()

	switch {
	case h.watch.Probation != h.probation: // the client saw an earlier certificate
	case used:
		h.watch.accepted(h.client, now)
		if h.probation != nil && h.probation.Accepted == 1 {
			h.all.unsaved = true
		}
	default:
		h.watch.failed(h.client, now)
	}
}

// failed records a failed handshake. It returns the site if the failure is part of an outage.
func (all *handshakes) failed(t *trial) (site string) {
	all.mu.Lock()
	defer all.mu.Unlock()

	w := all.watchFor(t.listener, t.Host, t.certificates, t.now)
	if w != nil && w.failed(emptyFingerprint.from(t.key), t.now) {
		return w.Site
	}

	return ""
}

// watchFor returns the up-to-date watch for a server name, or nil.
func (all *handshakes) watchFor(l *Listener, name string, certificates Certificates, now time.Time) *certificateWatch {
	site := l.Site(name)
	if site == nil {
		return nil
	}

	key := watchKey{site.Name, name}
	if all.watches[key] == nil && l.sites[name] == nil {
		key.host = certificates.ListedName(l.gateway.name, name)
	}
	if dot := strings.IndexByte(name, '.'); key.host == "" && dot > 0 {
		if lost := (watchKey{site.Name, "*" + name[dot:]}); all.watches[lost] != nil {
			key = lost
		}
	}

	w := all.watches[key]
	if w == nil {
		if len(all.watches) >= maxWatches {
			return nil
		}
		w = &certificateWatch{Site: key.site, Host: key.host}
		all.add(w)
	}

	w.Listed = w.Host != "" && l.sites[w.Host] != nil
	if w.present(certificates.Offer(l.gateway.name, w.Host, now), now) {
		all.unsaved = true
	}

	return w
}

func (all *handshakes) add(w *certificateWatch) {
	if all.watches == nil {
		all.watches = map[watchKey]*certificateWatch{}
	}
	all.watches[watchKey{w.Site, w.Host}] = w
}

// review updates the watches, and adds their findings. It skips the sites that have lost their certificate altogether.
func (all *handshakes) review(g *Gateway, certificates Certificates, lost map[string]bool, now time.Time, f *Findings) {
	all.mu.Lock()
	defer all.mu.Unlock()

	maps.DeleteFunc(all.watches, func(key watchKey, _ *certificateWatch) bool { return !g.terminatesTLSFor(key) })

	for _, w := range all.watches {
		offer := certificates.Offer(g.name, w.Host, now)
		if offer == (certstore.Offer{}) {
			continue // expired, which has its own alert, or not loaded yet, which must not reset the probation
		}

		replaced := w.present(offer, now)
		if judged := w.review(now); replaced || judged {
			all.unsaved = true
		}

		if w.isOutage() && !lost[w.Site] {
			f.Outages = append(f.Outages, w.outageProblem(f.service))
		}
		if w.isSuspect(now) {
			f.Warnings = append(f.Warnings, w.suspectProblem(f.service))
		}

		p := w.Probation
		f.Pending = f.Pending || p != nil && p.Failed > 0 && now.Sub(p.FirstFailed) < confirmTime
	}

	f.Unsaved = f.Unsaved || all.unsaved
	all.unsaved = false
}

func (g *Gateway) terminatesTLSFor(key watchKey) bool {
	return slices.ContainsFunc(g.Listeners, func(l *Listener) bool {
		if !l.Protocol.EndsTLS() {
			return false
		}
		if key.host == "" {
			return l.versionOf(key.site) != nil
		}

		site := l.Site(key.host)

		return site != nil && site.Name == key.site
	})
}

func (w *certificateWatch) outageProblem(service catalog.Name) catalog.Problem {
	p := w.Probation
	problem := catalog.Problem{
		Code: causes.GatewayRejecting, Kind: causes.CertificateRejected, Subject: w.Site,
		Service: service.String(), Severity: catalog.SeverityError,
	}

	share := ""
	if 10*p.Accepted > p.Failed {
		problem.Severity, share = catalog.SeverityWarning, "some "
	}

	problem.Text = fmt.Sprintf("gateway %s fails %sTLS handshakes for site %s: certificate %s %s → %s",
		service.Short(), share, w.Site, w.culprit(), p.change.cause, p.change.remedy)

	return problem
}

func (w *certificateWatch) suspectProblem(service catalog.Name) catalog.Problem {
	p := w.Probation

	problem := catalog.Problem{
		Code: causes.GatewayWarning, Kind: causes.CertificateSuspect, Subject: w.culprit(), Advisory: true,
		Service: service.String(), Severity: catalog.SeverityWarning,
		Text: fmt.Sprintf("certificate %s of gateway %s %s → %s",
			w.culprit(), service.Short(), p.change.cause, p.change.remedy),
	}
	if w.isOutage() {
		problem.Reason = causes.ReasonRejected
	}

	return problem
}
