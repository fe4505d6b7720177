package server

import (
	"context"
	"crypto/tls"
	"fmt"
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
)

// leafRetry is the least time between two issues of the server's own certificate.
const leafRetry = 30 * time.Second

// leaf is the server's own certificate, renewed at half of its life.
type leaf struct {
	id        spiffe.ID
	names     []string
	ips       []net.IP
	authority *authority
	log       *slog.Logger
	now       atomic.Pointer[presented]
}

type presented struct {
	leaf  *ca.Leaf
	tls   *tls.Certificate
	by    *opened   // the CA that signed it
	renew time.Time // when to ask for the next
}

func newLeaf(id spiffe.ID, hosts []string, authority *authority, log *slog.Logger) *leaf {
	l := &leaf{id: id, authority: authority, log: log}
	for _, host := range hosts {
		host = strings.ToLower(strings.TrimSuffix(host, "."))
		if ip := net.ParseIP(host); ip != nil {
			if !ip.IsUnspecified() && !slices.ContainsFunc(l.ips, ip.Equal) {
				l.ips = append(l.ips, ip)
			}
			continue
		}
		// Names that no certificate can carry are left out: agents use the SPIFFE ID.
		if _, err := spiffe.ParseTrustDomain(host); err == nil && !slices.Contains(l.names, host) {
			l.names = append(l.names, host)
		}
	}
	return l
}

// certificateHosts returns the names and addresses at which curl and browsers may reach the server.
func certificateHosts(config Config, name, advertised string) []string {
	hosts := append([]string{"localhost", "127.0.0.1", "::1", name, advertised, config.Bind}, config.Names...)
	if host, err := os.Hostname(); err == nil {
		hosts = append(hosts, host)
	}
	return hosts
}

// issue gets a new certificate and presents it from now on.
func (l *leaf) issue(ctx context.Context) error {
	req, key, err := ca.NewSignRequest(l.id)
	if err != nil {
		return fmt.Errorf("certificate of this server: %w", err)
	}
	by := l.authority.current() //nolint:contextcheck // opening does no I/O
	if by == nil {
		return fmt.Errorf("certificate of this server: %w", errNoAuthority)
	}
	req.DNSNames, req.IPs = l.names, l.ips
	chain, err := by.sign(ctx, req)
	if err != nil {
		return fmt.Errorf("certificate of this server: %w", err)
	}
	made, err := ca.NewLeaf(chain, key)
	if err != nil {
		return fmt.Errorf("certificate of this server: %w", err)
	}
	renew := made.RenewAt(rand.Float64()) //nolint:gosec // jitter needs no secrecy
	if soon := time.Now().Add(leafRetry); renew.Before(soon) {
		renew = soon // of a CA that ends
	}
	l.now.Store(&presented{leaf: made, tls: made.TLSWithRoots(by.bundle), by: by, renew: renew})
	return nil
}

// certificate returns the certificate with the roots, so that a host that has only a join token can
// check their hash.
func (l *leaf) certificate(string) (*tls.Certificate, error) {
	p := l.now.Load()
	if p == nil {
		return nil, ca.ErrNoLeaf
	}
	return p.tls, nil
}

// run renews until ctx ends: at half of the certificate's life, and at once if the CA has changed.
// After a restore, no client trusts the previous one.
func (l *leaf) run(ctx context.Context) error {
	for {
		current, snapshot := l.now.Load(), l.authority.state.Snapshot()
		changed, wait := l.authority.state.Changed(snapshot), min(time.Until(current.renew), time.Hour) // the clock may be changed
		if wait <= 0 || l.authority.current() != current.by {                                           //nolint:contextcheck // opening does no I/O
			err := l.issue(ctx)
			if err == nil {
				continue
			}
			l.log.ErrorContext(ctx, "the server's certificate could not be renewed; trying again", slog.Any("error", err))
			changed, wait = nil, leafRetry
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-time.After(wait):
		}
	}
}
