package identity

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// stepRetry is the delay after a failure to save roots or send a report. It is also how long a step may take
	// before the host reports what it is waiting for, because each report is a write on the servers.
	stepRetry = time.Second
	// stepRepeat is the minimum time between two reports of the same unfinished step.
	stepRepeat  = 15 * time.Second
	stepTimeout = 10 * time.Second
)

// rotation is the host's state in a rotation of the root CA.
type rotation struct {
	updating sync.Mutex
	before   *view.Snapshot // the view when the identity was adopted; the identity's roots are at least as new
	applied  *view.Snapshot // the view that the roots were last updated from
	unsaved  atomic.Bool    // the identity on disk has older roots
	retry    changes.Signal

	roots    atomic.Pointer[hostRoots]
	step     atomic.Pointer[ca.Step]
	report   atomic.Pointer[stepReport]
	reported changes.Signal
}

// hostRoots holds two bundles, both with the revoked keys: all has every root, and lasting omits a root that is being retired.
type hostRoots struct{ all, lasting ca.Bundle }

type stepReport struct{ step, unfinished string }

func valueOf[T any](p *atomic.Pointer[T]) (value T) {
	if v := p.Load(); v != nil {
		value = *v
	}
	return value
}

// Roots returns the latest roots and revoked keys. The bundle is empty until the host has joined.
func (m *Manager) Roots() ca.Bundle { return valueOf(&m.rotation.roots).all }

// Step returns the rotation step that the servers have requested. The leaves have already been reviewed for it.
func (m *Manager) Step() ca.Step { return valueOf(&m.rotation.step) }

// outdated reports whether the remote side would reject a leaf, now or once the rotation finishes.
func (m *Manager) outdated(l *ca.Leaf) bool {
	lasting := valueOf(&m.rotation.roots).lasting
	// Verify at the leaf's own expiry time, so that a wrong clock can't make it outdated.
	_, _, err := ca.VerifyPeer(lasting, l.Chain().DER(), l.NotAfter(), x509.ExtKeyUsageClientAuth, ca.AcceptAny)
	return err != nil && !lasting.IsZero()
}

// updateRoots applies the latest roots, revoked keys and step from the servers.
func (m *Manager) updateRoots(ctx context.Context) {
	r := &m.rotation
	r.updating.Lock()
	defer r.updating.Unlock()
	seen, unsaved := m.cfg.View.Reported(), r.unsaved.Load()
	unchanged := r.applied != nil && seen.Shares(r.applied, view.Roots()) && seen.Shares(r.applied, view.CA())
	r.applied = seen
	if unchanged && r.before == nil && !unsaved {
		return
	}
	if seen != r.before {
		r.before = nil
		m.keepRoots(ctx, seen)
	}
	var step ca.Step
	var revoked ca.Keys
	if data, ok := seen.Get(view.CA(), "step"); ok && json.Unmarshal(data, &step) != nil {
		step = ca.Step{} // the rotation then waits for this host, and reports that
	}
	if data, ok := seen.Get(view.CA(), "revoked"); ok {
		if err := json.Unmarshal(data, &revoked); err != nil {
			m.cfg.Log.ErrorContext(ctx, "cannot parse the list of revoked keys; keeping the previous list", slog.Any("error", err))
			revoked = m.Roots().Revoked()
		}
	}
	all := m.identity.Load().Bundle.Revoke(revoked...)
	if all.Equal(m.Roots()) && step == m.Step() && unsaved == r.unsaved.Load() {
		return
	}
	next := hostRoots{all, all}
	if all.Hash(m.TrustDomain()) == step.Roots {
		next.lasting = all.Without(m.TrustDomain(), step.Leaving)
	}
	r.roots.Store(&next)
	m.leaves.Review()
	r.step.Store(&step)
	m.rootsChanged.Announce()
}

// keepRoots copies the view's roots into the identity and saves them, because the next process needs
// them to authenticate the servers. It ignores a set that lacks the mesh's own roots.
func (m *Manager) keepRoots(ctx context.Context, seen *view.Snapshot) {
	var newest ca.Bundle
	for domain, data := range seen.Items(view.Roots()) {
		var root struct {
			PEM string `json:"pem"`
		}
		err := json.Unmarshal(data, &root)
		var b ca.Bundle
		if err == nil {
			b, err = ca.ParseRootsPEM([]byte(root.PEM))
		}
		if err != nil || !slices.Equal(b.TrustDomains(), []string{domain}) {
			m.cfg.Log.ErrorContext(ctx, "received unusable root certificates from a server", slog.String("trust_domain", domain), slog.Any("error", err))
			return
		}
		newest = newest.Merge(b)
	}
	identity := *m.identity.Load()
	if newest.Equal(identity.Bundle) && !m.rotation.unsaved.Load() || len(newest.Roots(identity.TrustDomain)) == 0 {
		return
	}
	identity.Bundle = newest
	m.identity.Store(&identity)
	err := identity.Save(m.cfg.Dir)
	if failed := m.rotation.unsaved.Swap(err != nil); err != nil && !failed {
		m.cfg.Log.ErrorContext(ctx, "cannot save the latest root certificates to disk", slog.Any("error", err))
	}
}

// Proxy is the state sent to the host's proxy, which determines the progress of a rotation step.
type Proxy struct {
	// Plan is nil if the proxy has no plan that matches Leaves.
	Plan   *proxy.Config
	Leaves []*ca.Leaf
	Status func() []feed.ProxyStatus
}

// ReportStep records the host's progress with a rotation step. Run sends it to the servers.
func (m *Manager) ReportStep(step ca.Step, p Proxy) {
	r, report := &m.rotation, stepReport{step: step.ID}
	if report.step != "" {
		report.unfinished = m.unfinished(step, p)
	}
	if report != valueOf(&r.report) {
		r.report.Store(&report)
		r.reported.Announce()
	}
}

// unfinished describes the first requirement of the step that is not yet met, or returns "".
func (m *Manager) unfinished(step ca.Step, p Proxy) string {
	if m.rotation.unsaved.Load() {
		return "its agent cannot write the root certificates to " + m.cfg.Dir.Path("")
	}
	for _, s := range m.leaves.Status() {
		if s.Outdated && !s.Refused && !step.Leaving.IsZero() {
			if s.Error == "" {
				return "it is renewing its certificates"
			}
			return fmt.Sprintf("it cannot renew the certificate for %s: %s", s.ID.Name, s.Error)
		}
	}
	unrotated := m.traefik.Unrotated()
	if unrotated != "" && !step.Leaving.IsZero() {
		return unrotated
	}
	if p.Plan == nil || p.Plan.Bundle.Hash(m.TrustDomain()) != step.Roots || step.Drain && p.Plan.Leaving != step.Leaving ||
		!slices.Equal(p.Leaves, m.traefik.ProxyLeaves()) {
		return "its agent has not built a proxy configuration for this rotation step: run meshctl check on that host"
	}
	if !m.certificates.Current() {
		return "its certificate files have not been written and reloaded: run meshctl check on that host"
	}
	proxies, connections := 0, 0
	for _, s := range p.Status() {
		switch {
		case s.Refused != "":
			return "its mesh-proxy rejected the configuration: " + s.Refused
		case !s.Current:
			return "its mesh-proxy has not applied the configuration"
		}
		proxies, connections = proxies+1, connections+s.Leaving
	}
	switch {
	case proxies == 0 && len(p.Plan.Listeners) > 0:
		return "its mesh-proxy is not running"
	case connections > 0:
		return fmt.Sprintf("connections that still use the old root: %d", connections)
	default:
		return ""
	}
}

// acknowledge reports the host's progress on each step to the servers, and again after each reconnect, until ctx is done.
func (m *Manager) acknowledge(ctx context.Context) error {
	r := &m.rotation
	var sent, seen stepReport
	var quiet time.Time // unfinished steps aren't reported before this time
	for {
		changed, rootsChanged := r.reported.Next(), m.rootsChanged.Next()
		client, reconnected := m.Client()
		report := valueOf(&r.report)
		// A proxy lags briefly after every new plan, which must not retract a finished step.
		if report.step != seen.step || seen.unfinished == "" {
			quiet = time.Now().Add(stepRetry)
		}
		seen = report
		due := client != nil && report.step != "" && report != sent
		if due && (report.unfinished == "" || !time.Now().Before(quiet)) {
			call, cancel := context.WithTimeout(ctx, stepTimeout)
			if _, err := client.Acknowledge(call, &meshpb.AcknowledgeRequest{Step: report.step, Unfinished: report.unfinished}); err == nil {
				sent, quiet = report, time.Now().Add(stepRepeat)
			}
			cancel()
		}
		var again <-chan time.Time
		if due || r.unsaved.Load() {
			again = time.After(stepRetry)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-reconnected:
			sent = stepReport{}
		case <-again:
			r.retry.Announce()
		case <-changed:
		case <-rootsChanged:
		}
	}
}
