package signer

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/cluster"
	"github.com/meshd/meshd/server/pki/rotation"
)

const (
	// leafRetry is the minimum interval between renewals of the server's certificate, the maximum backoff after a failure, and the health
	// check interval for an external CA.
	leafRetry = 30 * time.Second
	// namesRetry is the delay before configured names that the CA rejected are requested again.
	namesRetry = 5 * time.Minute
	// LeafPurpose is the key-wrapping purpose of the certificate stored on disk.
	LeafPurpose = "certificate of a server"
)

// LeafConfig describes a server's own certificate. All fields except Names are required.
type LeafConfig struct {
	ID spiffe.ID
	// Hosts lists sets of DNS names and IP addresses, in order of preference. The certificate gets the first set that the CA accepts.
	Hosts [][]string
	// Names are the hosts that the operator configured. A certificate without them is reported as a problem.
	Names []string
	// File stores a certificate from an external CA across restarts. CheckFile returns an error if its mode is too permissive.
	File      string
	CheckFile func(path string) error
}

// Leaf is the server's own certificate, renewed halfway through its lifetime.
type Leaf struct {
	config    LeafConfig
	authority *Authority
	log       *slog.Logger
	now       atomic.Pointer[presented]
	failure   atomic.Pointer[error] // from the most recent CA call
}

type presented struct {
	leaf    *ca.Leaf
	tls     *tls.Certificate
	by      *opened   // the signing CA; nil if signed before startup
	renew   time.Time // when to renew
	unnamed error     // why it lacks the configured names
}

// NewLeaf returns a Leaf without a certificate. Open the authority, then call Start and Run.
func NewLeaf(config LeafConfig, authority *Authority, log *slog.Logger) *Leaf {
	return &Leaf{config: config, authority: authority, log: log}
}

// Current returns the certificate in use, or nil if there is none.
func (l *Leaf) Current() *ca.Leaf {
	if p := l.now.Load(); p != nil {
		return p.leaf
	}

	return nil
}

// SignedBy reports whether this process got its current certificate from the given CA.
func (l *Leaf) SignedBy(signer rotation.Authority) bool {
	p := l.now.Load()

	return p != nil && p.by != nil && p.by.trust.Signer.Key == signer.Key
}

// splitHosts separates DNS names from IP addresses, and drops entries that aren't valid in a certificate.
func splitHosts(hosts []string) (names []string, ips []net.IP) {
	for _, host := range hosts {
		host = strings.ToLower(strings.TrimSuffix(host, "."))
		switch ip := net.ParseIP(host); {
		case ip != nil:
			if !ip.IsUnspecified() && !slices.ContainsFunc(ips, ip.Equal) {
				ips = append(ips, ip)
			}
		case !slices.Contains(names, host):
			if _, err := spiffe.ParseTrustDomain(host); err == nil {
				names = append(names, host)
			}
		}
	}
	return names, ips
}

// Start obtains the first certificate. If the CA can't sign, the server starts with its saved certificate or with none, because its vote and
// admin socket are needed to replace the CA.
func (l *Leaf) Start(ctx context.Context) {
	by := l.authority.current()
	for _, note := range by.signer.Capabilities().Notes {
		l.log.InfoContext(ctx, "the CA provider has a limitation", slog.String("note", note))
	}
	if l.report(ctx, l.issue(ctx, by)) {
		return
	}
	kept, err := l.kept(by.bundle)
	if err != nil {
		l.log.ErrorContext(ctx, "the server has no certificate; only the admin socket is available until the CA issues one", slog.Any("error", err))
		return
	}
	l.now.Store(&presented{leaf: kept, tls: kept.TLSWithRoots(by.bundle)})
}

// issue gets a new certificate and presents it from now on.
func (l *Leaf) issue(ctx context.Context, by *opened) error {
	req, key, err := ca.NewSignRequest(l.config.ID)
	if err != nil {
		return err
	}
	p := &presented{by: by}
	var chain ca.Chain
	for _, hosts := range l.config.Hosts {
		if len(hosts) < len(l.config.Names) {
			p.unnamed = err
		}
		req.DNSNames, req.IPs = splitHosts(hosts)
		if chain, err = by.sign(ctx, req); !errors.Is(err, ca.ErrRequest) {
			break
		}
	}
	if err == nil {
		p.leaf, err = ca.NewLeaf(chain, key)
	}
	if err != nil {
		return err
	}
	wait := max(time.Until(p.leaf.RenewAt(rand.Float64())), leafRetry) //nolint:gosec // jitter needs no secrecy
	if p.unnamed != nil {
		wait = min(wait, namesRetry)
	}
	// Certificates expire by the wall clock, which keeps running while the machine is suspended.
	p.tls, p.renew = p.leaf.TLSWithRoots(by.bundle), time.Now().Add(wait).Round(0)
	l.now.Store(p)
	if by.signer.External() {
		if err := l.keep(p.leaf); err != nil {
			l.log.WarnContext(ctx, "cannot save the server certificate to disk, so a restart will require the CA", slog.Any("error", err))
		}
	}
	return nil
}

func (l *Leaf) keep(made *ca.Leaf) error {
	text, err := made.PEM()
	if err != nil {
		return err
	}
	wrapped, err := l.authority.factory.Key.Wrap(LeafPurpose, text)
	if err != nil {
		return err
	}
	return system.WriteDurably(l.config.File, wrapped)
}

// kept returns the certificate on disk, if hosts would still accept it.
func (l *Leaf) kept(roots ca.Bundle) (*ca.Leaf, error) {
	if err := l.config.CheckFile(l.config.File); err != nil {
		return nil, err
	}
	wrapped, err := os.ReadFile(l.config.File)
	if err != nil {
		return nil, err
	}
	text, err := l.authority.factory.Key.Unwrap(LeafPurpose, wrapped)
	if err != nil {
		return nil, err
	}
	kept, err := ca.ParseLeafPEM(text)
	if err == nil {
		_, _, err = ca.VerifyPeer(roots, kept.Chain().DER(), time.Now(), x509.ExtKeyUsageServerAuth, ca.Expect(l.config.ID))
	}
	return kept, err
}

// Pinned returns the server's certificate with the roots that match pin, or nil if the mesh never used those roots or retired them too long
// ago.
func (l *Leaf) Pinned(pin ca.Hash) *tls.Certificate {
	p, current := l.now.Load(), l.authority.current()
	for _, roots := range current.pins {
		if p != nil && roots.Hash(l.config.ID.TrustDomain) == pin {
			cert := p.leaf.TLSWithRoots(roots)
			cert.Certificate = slices.Concat(cert.Certificate, current.trust.Signer.CrossesTo(roots.Roots(l.config.ID.TrustDomain)))
			return cert
		}
	}
	return nil
}

// Certificate returns the certificate along with the roots, so that a host with only a join token can verify their hash.
func (l *Leaf) Certificate(string) (*tls.Certificate, error) {
	p := l.now.Load()
	if p == nil {
		return nil, ca.ErrNoLeaf
	}
	return p.tls, nil
}

// Run renews the certificate until ctx is done: halfway through its lifetime, and immediately when the CA changes. After a restore, no client
// trusts the previous certificate.
func (l *Leaf) Run(ctx context.Context) error {
	backoff := retry.Backoff{Min: time.Second, Max: leafRetry}
	for ctx.Err() == nil {
		by := l.authority.current()
		if l.report(ctx, l.refresh(ctx, by)) {
			backoff.Reset()
			l.await(ctx, by, min(time.Until(l.now.Load().renew), leafRetry))
		} else {
			l.await(ctx, by, backoff.Next())
		}
	}
	return nil
}

// refresh renews the certificate if it is due. It always checks the CA, which keeps the credentials alive and detects an outage hours before a
// Certificate expires.
func (l *Leaf) refresh(ctx context.Context, by *opened) error {
	p := l.now.Load()
	if p != nil && p.by != by { // a rotation away from an unavailable CA changes the roots before anything can be signed
		same := *p
		same.tls = p.leaf.TLSWithRoots(by.bundle)
		l.now.Store(&same)
	}
	var err error
	if p == nil || p.by != by || !time.Now().Before(p.renew) {
		err = l.issue(ctx, by)
	}
	return cmp.Or(err, by.signer.Check(ctx))
}

// await blocks until wait has elapsed or by is no longer the current CA.
func (l *Leaf) await(ctx context.Context, by *opened, wait time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	st := l.authority.state
	for snapshot := st.Snapshot(); ctx.Err() == nil && l.authority.current() == by; snapshot = st.Snapshot() {
		select {
		case <-ctx.Done():
		case <-l.authority.changed(snapshot):
		}
	}
}

// report records the outcome of a CA call and reports whether it succeeded.
func (l *Leaf) report(ctx context.Context, err error) bool {
	switch {
	case err == nil && l.failure.Swap(nil) != nil:
		l.log.InfoContext(ctx, "the CA has recovered")
	case err != nil && ctx.Err() == nil:
		l.failure.Store(&err)
		l.log.ErrorContext(ctx, "request to the CA failed; retrying", slog.Any("error", err))
	}
	return err == nil
}

// AddProblems adds the certificate's problems. A nil Leaf has none.
func (l *Leaf) AddProblems(out *cluster.Problems) {
	if l == nil {
		return
	}
	switch err := l.failure.Load(); {
	case err == nil:
	case rejection.In(*err) != nil:
		out.Add("ca", "its CA is failing: %s", rejection.In(*err).Problem())
	default:
		out.Add("ca", "its CA is failing: %v → run meshctl ca status to see when the first certificate expires", *err)
	}
	if p := l.now.Load(); p != nil && p.unnamed != nil {
		out.Add("certificate-names", "its certificate is missing names listed in server.hcl: %v → allow the names in the CA, or remove them", p.unnamed)
	}
}
