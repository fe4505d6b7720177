package server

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
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/cluster"
)

const (
	// leafRetry is the minimum interval between renewals of the server's certificate, the maximum backoff after a failure, and the health
	// check interval for an external CA.
	leafRetry = 30 * time.Second
	// namesRetry is the delay before configured names that the CA rejected are requested again.
	namesRetry = 5 * time.Minute
	// keptPurpose is the key-wrapping purpose of the certificate stored on disk.
	keptPurpose = "certificate of a server"
)

// leaf is the server's own certificate, renewed halfway through its lifetime.
type leaf struct {
	id        spiffe.ID
	hosts     [][]string // see certificateHosts
	authority *authority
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

func newLeaf(id spiffe.ID, hosts [][]string, authority *authority, log *slog.Logger) *leaf {
	return &leaf{id: id, hosts: hosts, authority: authority, log: log}
}

// certificateHosts returns the names and addresses at which curl and browsers may reach the server, followed by progressively smaller fallback
// sets, because an organization's CA rarely signs "localhost". The mesh itself needs none of them.
func certificateHosts(config Config, name, advertised string) [][]string {
	all := append([]string{"localhost", "127.0.0.1", "::1", name, advertised, config.Bind}, config.Names...)
	if host, err := os.Hostname(); err == nil {
		all = append(all, host)
	}
	return slices.CompactFunc([][]string{all, append([]string{advertised}, config.Names...), config.Names, nil}, slices.Equal)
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

// start obtains the first certificate. If the CA can't sign, the server starts with its saved certificate or with none, because its vote and
// admin socket are needed to replace the CA.
func (l *leaf) start(ctx context.Context) {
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
func (l *leaf) issue(ctx context.Context, by *opened) error {
	req, key, err := ca.NewSignRequest(l.id)
	if err != nil {
		return err
	}
	p := &presented{by: by}
	var chain ca.Chain
	for _, hosts := range l.hosts {
		if len(hosts) < len(l.authority.config.Names) {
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

func (l *leaf) keptFile() string { return filepath.Join(l.authority.config.DataDir, "server.leaf") }

func (l *leaf) keep(made *ca.Leaf) error {
	text, err := made.PEM()
	if err != nil {
		return err
	}
	wrapped, err := l.authority.key.Wrap(keptPurpose, text)
	if err != nil {
		return err
	}
	return system.WriteDurably(l.keptFile(), wrapped)
}

// kept returns the certificate on disk, if hosts would still accept it.
func (l *leaf) kept(roots ca.Bundle) (*ca.Leaf, error) {
	if err := checkPrivate(l.keptFile()); err != nil {
		return nil, err
	}
	wrapped, err := os.ReadFile(l.keptFile())
	if err != nil {
		return nil, err
	}
	text, err := l.authority.key.Unwrap(keptPurpose, wrapped)
	if err != nil {
		return nil, err
	}
	kept, err := ca.ParseLeafPEM(text)
	if err == nil {
		_, _, err = ca.VerifyPeer(roots, kept.Chain().DER(), time.Now(), x509.ExtKeyUsageServerAuth, ca.Expect(l.id))
	}
	return kept, err
}

// certificate returns the certificate along with the roots, so that a host with only a join token can verify their hash.
func (l *leaf) certificate(string) (*tls.Certificate, error) {
	p := l.now.Load()
	if p == nil {
		return nil, ca.ErrNoLeaf
	}
	return p.tls, nil
}

// run renews the certificate until ctx is done: halfway through its lifetime, and immediately when the CA changes. After a restore, no client
// trusts the previous certificate.
func (l *leaf) run(ctx context.Context) error {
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
// certificate expires.
func (l *leaf) refresh(ctx context.Context, by *opened) error {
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
func (l *leaf) await(ctx context.Context, by *opened, wait time.Duration) {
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
func (l *leaf) report(ctx context.Context, err error) bool {
	switch {
	case err == nil && l.failure.Swap(nil) != nil:
		l.log.InfoContext(ctx, "the CA has recovered")
	case err != nil && ctx.Err() == nil:
		l.failure.Store(&err)
		l.log.ErrorContext(ctx, "request to the CA failed; retrying", slog.Any("error", err))
	}
	return err == nil
}

// addProblems adds the certificate's problems, for member.broken. A nil leaf has none.
func (l *leaf) addProblems(out *cluster.Problems) {
	if l == nil {
		return
	}
	if err := l.failure.Load(); err != nil {
		out.Add("ca", "its CA is failing: %v → run meshctl ca status to see when the first certificate expires", *err)
	}
	if p := l.now.Load(); p != nil && p.unnamed != nil {
		out.Add("certificate-names", "its certificate is missing names listed in server.hcl: %v → allow the names in the CA, or remove them", p.unnamed)
	}
}
