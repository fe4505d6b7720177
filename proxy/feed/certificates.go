package feed

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"

	"github.com/meshd/meshd/catalog/tlscert"
)

// certificatesFile has the certificates of gateways, for a process that starts without an agent.
const certificatesFile = "certificates"

// Certificates replaces the certificates and challenges of all ingress gateways. Each frame holds one Bundle, except the last, which
// holds the Hash of all bundles. The proxy replies with that Hash once they are in use.
type Certificates struct {
	Bundle *tlscert.Bundle `json:"bundle,omitempty"`
	Hash   string          `json:"hash,omitempty"`
}

// bundleSet is all bundles of a proxy. Its hash is "" until they are known.
type bundleSet struct {
	bundles []tlscert.Bundle
	hash    string
}

func newBundleSet(bundles []tlscert.Bundle) bundleSet {
	if len(bundles) == 0 {
		bundles = nil
	}
	return bundleSet{bundles: bundles, hash: tlscert.Hash(bundles)}
}

// SetCertificates sets the certificates and ACME challenges of a proxy's ingress gateways. Until the first call, the proxy keeps its
// current ones. The caller must not modify the bundles afterward.
func (s *Server) SetCertificates(proxyID string, bundles []tlscert.Bundle) {
	set := newBundleSet(bundles)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.want(proxyID).certificates = set
	s.wake(proxyID)
}

// ServesCertificates reports whether a proxy's active process has applied the last SetCertificates. See Changed.
func (s *Server) ServesCertificates(proxyID string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	sess, hash := s.active(proxyID), s.want(proxyID).certificates.hash
	return sess != nil && hash != "" && sess.certificatesServed == hash && sess.certificatesSent == hash
}

// missingCertificates returns the certificate frames that a session still needs. A process that accepts no certificates gets none.
func (w *wanted) missingCertificates(sess *session) (frames []Frame) {
	set := w.certificates
	if set.hash == "" || sess.certificatesSent == "" || sess.certificatesSent == set.hash {
		return nil
	}
	sess.certificatesSent = set.hash
	for _, b := range set.bundles {
		frames = append(frames, Frame{Certificates: &Certificates{Bundle: &b}})
	}
	return append(frames, Frame{Certificates: &Certificates{Hash: set.hash}})
}

func (s *Server) certificatesServed(sess *session, answer *Certificates) {
	s.mu.Lock()
	defer s.mu.Unlock()
	sess.certificatesServed = answer.Hash
	s.announce()
}

// takeCertificates handles a Certificates frame.
func (c *Client) takeCertificates(ctx context.Context, f *Certificates) {
	if f.Bundle != nil {
		c.arriving = append(c.arriving, *f.Bundle)
		return
	}
	bundles := c.arriving
	c.arriving = nil
	c.useCertificates(ctx, bundles)
	if c.cfg.Cache != nil && c.now() != Draining {
		if err := save(c.cfg.Cache, certificatesFile, bundles); err != nil {
			c.cfg.Log.LogAttrs(ctx, slog.LevelError, "ingress gateway certificates are in use but could not be saved to disk", slog.Any("error", err))
		}
	}
	c.write(ctx, Frame{Certificates: &Certificates{Hash: f.Hash}})
}

// loadCertificates applies the certificates that the previous process cached.
func (c *Client) loadCertificates(ctx context.Context) {
	var bundles []tlscert.Bundle
	if c.cfg.Cache != nil {
		var err error
		if bundles, err = load[tlscert.Bundle](c.cfg.Cache, certificatesFile); err != nil && !errors.Is(err, fs.ErrNotExist) {
			c.cfg.Log.LogAttrs(ctx, slog.LevelError, "ignoring cached state", slog.Any("error", err))
		}
	}
	c.useCertificates(ctx, bundles)
}

func (c *Client) useCertificates(ctx context.Context, bundles []tlscert.Bundle) {
	if c.cfg.Certificates == nil {
		return
	}
	c.certificates = newBundleSet(bundles).hash
	if err := c.cfg.Certificates.Set(bundles); err != nil {
		c.cfg.Log.LogAttrs(ctx, slog.LevelError, "skipping unusable ingress gateway certificates", slog.Any("error", err))
	}
}
