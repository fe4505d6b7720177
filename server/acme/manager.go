// Package acme orders and renews ingress gateway certificates, and reports the status of all gateway certificates, including
// those loaded from files. The leader is the mesh's only ACME client. Accounts, certificates, challenges and backoff are stored
// in the state, so a new leader resumes where the previous one stopped.
package acme

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// interval is how often the leader checks for work and retries a failed write.
	interval = 500 * time.Millisecond
	// maxJobs is the number of concurrent jobs per issuer, with headroom for another namespace (fair.Admits).
	maxJobs = 4
	// keepUnused is how long an unused certificate is kept, so that a recreated gateway doesn't hit its issuer's rate limits.
	keepUnused = day
)

// Config configures a Manager. All fields except Issuers are required.
type Config struct {
	State   *state.State
	Key     ca.Wrapper
	Issuers Issuers
	// Notify is called for each new certificate, from any goroutine.
	Notify func(client.TimelineEvent)
	Log    *slog.Logger
}

// Manager orders and renews ACME certificates while this server is the leader.
type Manager struct {
	cfg     Config
	logins  map[string]*sync.Mutex // by issuer
	workers sync.WaitGroup
	jobs    map[state.GatewayPart]job // only Run's goroutine uses it
}

// A job is an order, or a query for the next renewal time.
type job struct {
	request certRequest
	stop    context.CancelFunc
	done    <-chan struct{}
}

// A certRequest is a certificate that a gateway requests, together with its stored state.
type certRequest struct {
	id      state.GatewayPart
	spec    tlscert.ACME // with its defaults
	issuer  Issuer
	refused error // why it can't be ordered now
	have    state.ACMECertificate
}

// contentHash identifies a certificate's contents. Changing the challenge type doesn't require a new certificate.
func contentHash(spec tlscert.ACME) string {
	spec = spec.WithDefaults()
	return tlscert.Hash([]any{spec.Issuer, spec.Hosts, spec.Profile, spec.KeyType})
}

// settings returns a hash of everything that an operator can change to make an order succeed.
func (w certRequest) settings() string { return tlscert.Hash([]any{w.spec, w.issuer}) }

func (w certRequest) fulfilled() bool {
	issued := w.have.Issued
	return len(issued.Chain) > 0 && issued.For == contentHash(w.spec) && issued.Account == w.issuer.account()
}

// inherits reports whether the gateway may reuse an unused certificate: it requests the same one and is allowed to order it.
func (w certRequest) inherits() bool {
	return w.fulfilled() && (w.refused == nil || errors.Is(w.refused, errNoHost))
}

func (w certRequest) due(now time.Time) bool {
	return !w.fulfilled() || !w.have.Requested.IsZero() || now.After(w.have.Issued.RenewAt)
}

// justRequested reports whether this is the first order since an operator asked for one. Renew clears the last error.
func (w certRequest) justRequested() bool {
	return !w.have.Requested.IsZero() && w.have.Failed.Error == ""
}

// failed returns the failures that occurred with the current settings.
func (w certRequest) failed() state.FailedOrders {
	if w.have.Failed.With != w.settings() {
		return state.FailedOrders{}
	}
	return w.have.Failed
}

// New returns a manager that does nothing until Run.
func New(cfg Config) *Manager {
	m := &Manager{cfg: cfg, logins: map[string]*sync.Mutex{}, jobs: map[state.GatewayPart]job{}}
	for _, issuer := range cfg.Issuers {
		m.logins[issuer.Name] = new(sync.Mutex)
	}
	return m
}

// Run manages certificates until ctx is done, then returns nil. The leader calls it once.
func (m *Manager) Run(ctx context.Context) error {
	defer m.workers.Wait()
	for retry.Sleep(ctx, interval) {
		// Collect finished jobs before taking the snapshot, so that it includes their results.
		for id, j := range m.jobs {
			select {
			case <-j.done:
				delete(m.jobs, id)
			default:
			}
		}
		s, now := m.cfg.State.Snapshot(), time.Now()
		certRequests := m.certRequests(s, now)
		for id, j := range m.jobs {
			if w, ok := certRequests[id]; !ok || w.settings() != j.request.settings() {
				j.stop()
			}
		}
		for _, w := range m.fairOrder(certRequests) {
			if _, busy := m.jobs[w.id]; !busy {
				m.advance(ctx, w, now)
			}
		}
		m.prune(ctx, s, certRequests, now)
		m.pruneAccounts(ctx, s)
	}
	return nil
}

// fairOrder sorts the certificates so that namespaces with the fewest running jobs come first and get the next free slot.
func (m *Manager) fairOrder(certRequests map[state.GatewayPart]certRequest) []certRequest {
	running := map[string]int{}
	for id := range m.jobs {
		running[id.Gateway.Namespace]++
	}
	return slices.SortedStableFunc(maps.Values(certRequests), func(a, b certRequest) int {
		return running[a.id.Gateway.Namespace] - running[b.id.Gateway.Namespace]
	})
}

var errNoHost = errors.New("no reachable host runs the gateway, so the challenge cannot be served")

func (m *Manager) certRequests(s *state.Snapshot, now time.Time) map[state.GatewayPart]certRequest {
	all := map[state.GatewayPart]certRequest{}
	for gateway, rec := range state.Gateways.All(s) {
		for _, spec := range rec.Value.Certificates {
			if spec.ACME == nil {
				continue
			}
			w := certRequest{id: state.GatewayPart{Gateway: gateway, Name: spec.Name}, spec: spec.ACME.WithDefaults()}
			have, _ := state.ACMECertificates.Get(s, w.id)
			w.have = have.Value
			w.issuer, w.refused = m.cfg.Issuers.permit(gateway, w.spec)
			if w.refused == nil && w.spec.Challenge != tlscert.DNS01 && w.due(now) && len(nodesOf(s, gateway)) == 0 {
				w.refused = errNoHost
			}
			all[w.id] = w
		}
	}
	return all
}

// advance takes the next step for a certificate that has no running job.
func (m *Manager) advance(ctx context.Context, w certRequest, now time.Time) {
	refused, outdated := "", w.have.Failed.Count > w.failed().Count
	if w.refused != nil {
		refused = tlscert.ErrorText(w.refused.Error())
	}
	// Challenges without a job are left over from an interrupted order.
	if w.have.Refused != refused || outdated || !w.have.Unused.IsZero() || len(w.have.Challenges) > 0 {
		m.record(ctx, w.id, func(c *state.ACMECertificate) {
			if !c.Unused.IsZero() && !w.inherits() {
				c.Issued = state.IssuedCertificate{}
			}
			if c.Refused, c.Unused, c.Challenges = refused, (time.Time{}), nil; outdated {
				c.Failed = state.FailedOrders{}
			}
		})
	}
	switch {
	case w.refused != nil || now.Before(w.failed().RetryAt):
	case w.due(now):
		m.start(ctx, w, m.order)
	case now.After(w.have.Issued.AskAt):
		m.start(ctx, w, m.askRenewal)
	}
}

// start starts a job unless it must wait for others. Two orders for the same name would conflict, because a host has one TLS-ALPN-01 response
// for it, and DNS has one record.
func (m *Manager) start(ctx context.Context, w certRequest, work func(context.Context, certRequest)) {
	running, own := 0, 0
	for id, j := range m.jobs {
		if overlap(j.request.spec.Hosts, w.spec.Hosts) {
			return
		}
		if j.request.issuer.Name == w.issuer.Name {
			if running++; id.Gateway.Namespace == w.id.Gateway.Namespace {
				own++
			}
		}
	}
	if !fair.Admits(own, running, maxJobs) {
		return
	}
	ctx, stop := context.WithCancel(ctx)
	done := make(chan struct{})
	m.jobs[w.id] = job{request: w, stop: stop, done: done}
	m.workers.Go(func() {
		defer close(done)
		defer stop()
		// A new leader may not have seen the previous leader's last result yet.
		if s, err := m.cfg.State.Fresh(ctx); err == nil {
			if now, _ := state.ACMECertificates.Get(s, w.id); tlscert.Hash(now.Value) == tlscert.Hash(w.have) {
				work(ctx, w)
			}
		}
	})
}

func overlap(a, b []string) bool {
	return slices.ContainsFunc(a, func(host string) bool {
		name := strings.TrimPrefix(host, "*.")
		return slices.Contains(b, name) || slices.Contains(b, "*."+name)
	})
}

// prune removes certificates that no gateway asks for, and the reports of hosts that have left a gateway.
func (m *Manager) prune(ctx context.Context, s *state.Snapshot, certRequests map[state.GatewayPart]certRequest, now time.Time) {
	for id, rec := range state.ACMECertificates.All(s) {
		_, wanted := certRequests[id]
		_, team := state.Namespaces.Get(s, id.Gateway.Namespace) // a recreated namespace may belong to another team
		switch gateway, _ := state.Gateways.Get(s, id.Gateway); {
		case wanted || gateway.Err != nil:
		case rec.Value.Issued.Chain != nil && rec.Value.Unused.IsZero():
			m.record(ctx, id, func(c *state.ACMECertificate) { c.Unused = now.UTC() })
		case now.Sub(rec.Value.Unused) > keepUnused, !team && id.Gateway.Namespace != catalog.DefaultNamespace:
			m.write(ctx, func(tx *state.Tx) error {
				state.ACMECertificates.Delete(tx, id)
				return nil
			})
		}
	}
	for id := range state.ServedCertificates.All(s) {
		if _, exists := state.Gateways.Get(s, id.Gateway); !exists || !s.Runs(id.Name, id.Gateway) {
			m.write(ctx, func(tx *state.Tx) error {
				state.ServedCertificates.Delete(tx, id)
				return nil
			})
		}
	}
}

// pruneAccounts removes the accounts of deleted gateways once their certificates are gone.
func (m *Manager) pruneAccounts(ctx context.Context, s *state.Snapshot) {
	keep := map[catalog.Name]bool{{}: true}
	for id := range state.ACMECertificates.All(s) {
		keep[id.Gateway] = true
	}
	for name, rec := range state.ACMEAccounts.All(s) {
		if keep[rec.Value.Gateway] {
			continue
		}
		if _, exists := state.Gateways.Get(s, rec.Value.Gateway); !exists {
			m.write(ctx, func(tx *state.Tx) error {
				state.ACMEAccounts.Delete(tx, name)
				return nil
			})
		}
	}
}

// record updates a certificate's record, retrying like write.
func (m *Manager) record(ctx context.Context, id state.GatewayPart, change func(*state.ACMECertificate)) bool {
	return m.write(ctx, func(tx *state.Tx) error {
		rec, _ := state.ACMECertificates.Get(tx, id)
		change(&rec.Value)
		return state.ACMECertificates.Put(tx, id, rec.Value)
	})
}

// write retries until it succeeds, and returns false if ctx is done first. Dropping a result would cause repeated orders.
func (m *Manager) write(ctx context.Context, fn func(*state.Tx) error) bool {
	for logged := false; ; logged = true {
		_, err := m.cfg.State.Update(ctx, fn)
		if err == nil || !retry.Sleep(ctx, interval) {
			return err == nil
		}
		if !logged {
			m.cfg.Log.WarnContext(ctx, "failed to save the certificate's state; retrying", slog.Any("error", err))
		}
	}
}

// Renew makes the leader order a certificate immediately, ignoring any backoff.
func Renew(tx *state.Tx, id state.GatewayPart, now time.Time) error {
	rec, _ := state.ACMECertificates.Get(tx, id)
	rec.Value.Requested, rec.Value.Failed.RetryAt, rec.Value.Failed.Error = now.UTC(), time.Time{}, ""
	return state.ACMECertificates.Put(tx, id, rec.Value)
}
