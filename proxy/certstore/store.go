// Package certstore stores the certificates of a proxy's ingress gateways, selects one for each TLS handshake, and responds to ACME
// challenges.
package certstore

import (
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
)

// ErrNoCertificate is wrapped when a gateway has no certificate for the name that a client requests.
var ErrNoCertificate = errors.New("no certificate")

// Store holds ingress gateway certificates and pending ACME challenges. It is safe for concurrent use, and reads never block. The zero
// value is empty, and a nil Store can be read.
type Store struct {
	gateways atomic.Pointer[map[catalog.Name]index]
}

// index holds one gateway's certificates and challenges. It is immutable once it is in a Store.
type index struct {
	byName   map[string][]*tls.Certificate // a wildcard is under its name without the star
	defaults []*tls.Certificate
	http     map[string]tlscert.Challenge // by token
	alpn     map[string]*tls.Certificate  // by host

	inspections map[*tls.Certificate]inspection
}

// Set replaces the store's contents for subsequent handshakes. It skips entries that it can't parse, and returns their errors.
func (s *Store) Set(bundles []tlscert.Bundle) error {
	var errs []error
	all := make(map[catalog.Name]index, len(bundles))
	for _, b := range bundles {
		x := index{byName: map[string][]*tls.Certificate{}, http: map[string]tlscert.Challenge{}, alpn: map[string]*tls.Certificate{}}
		x.inspections = map[*tls.Certificate]inspection{}
		for _, pair := range b.Pairs {
			if err := x.addPair(pair); err != nil {
				errs = append(errs, fmt.Errorf("certificate %s on ingress gateway %s: %w", pair.Name, b.Gateway, err))
			}
		}
		for _, c := range b.Challenges {
			if err := x.addChallenge(c); err != nil {
				errs = append(errs, fmt.Errorf("challenge for %s on ingress gateway %s: %w", c.Host, b.Gateway, err))
			}
		}
		all[b.Gateway] = x
	}
	s.gateways.Store(&all)
	return errors.Join(errs...)
}

func (x *index) addPair(pair tlscert.Pair) error {
	cert, err := parse(pair)
	if err != nil {
		return err
	}
	x.inspections[cert] = inspect(pair.Name, cert)
	for _, name := range cert.Leaf.DNSNames {
		name = strings.TrimPrefix(normalize(name), "*")
		x.byName[name] = append(x.byName[name], cert)
	}
	if pair.Default {
		x.defaults = append(x.defaults, cert)
	}
	return nil
}

// parse converts a pair to a tls.Certificate, and checks that the key matches the leaf.
func parse(pair tlscert.Pair) (*tls.Certificate, error) {
	if len(pair.Chain) == 0 {
		return nil, errors.New("the certificate chain is empty")
	}
	leaf, err := x509.ParseCertificate(pair.Chain[0])
	if err != nil {
		return nil, err
	}
	key, err := x509.ParsePKCS8PrivateKey(pair.Key)
	if err != nil {
		return nil, err
	}
	if signer, ok := key.(crypto.Signer); !ok || !tlscert.Certifies(leaf, signer) {
		return nil, errors.New("the private key does not match the certificate")
	}
	return &tls.Certificate{Certificate: pair.Chain, PrivateKey: key, Leaf: leaf}, nil
}

func (s *Store) of(gateway catalog.Name) index {
	if s != nil {
		if all := s.gateways.Load(); all != nil {
			return (*all)[gateway]
		}
	}
	return index{}
}

// Certificate implements tls.Config.GetCertificate for a gateway's listeners. It prefers an exact name to a wildcard, and an earlier
// certificate to a later one, unless it has expired or the client doesn't support its key. The defaults are used when no name
// matches. The result's Leaf is always set. Errors wrap ErrNoCertificate.
func (s *Store) Certificate(gateway catalog.Name, hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	x, name := s.of(gateway), normalize(hello.ServerName)
	if IsChallenge(hello) {
		if cert := x.alpn[name]; cert != nil {
			return cert, nil
		}
		return nil, fmt.Errorf("%w: ingress gateway %s has no pending challenge for %.253q", ErrNoCertificate, gateway, name)
	}
	fitting, _ := x.fitting(name)
	if len(fitting) == 0 {
		return nil, fmt.Errorf("%w for %.253q on ingress gateway %s", ErrNoCertificate, name, gateway)
	}
	return best(fitting, hello), nil
}

// fitting returns the certificates that name a host, in order of preference, or else the defaults.
func (x *index) fitting(host string) (certs []*tls.Certificate, named bool) {
	certs = x.byName[host]
	if dot := strings.IndexByte(host, '.'); dot > 0 {
		certs = append(slices.Clip(certs), x.byName[host[dot:]]...)
	}
	if len(certs) == 0 {
		return x.defaults, false
	}

	return certs, true
}

// Covers reports whether a gateway has an unexpired certificate that names a lowercase host.
func (s *Store) Covers(gateway catalog.Name, host string, now time.Time) bool {
	x := s.of(gateway)
	valid := func(cert *tls.Certificate) bool { return now.Before(cert.Leaf.NotAfter) }
	dot := strings.IndexByte(host, '.')

	return slices.ContainsFunc(x.byName[host], valid) || dot > 0 && slices.ContainsFunc(x.byName[host[dot:]], valid)
}

// HasDefault reports whether a gateway has a certificate for the hosts that no certificate names.
func (s *Store) HasDefault(gateway catalog.Name) bool { return len(s.of(gateway).defaults) > 0 }

// best returns the first valid certificate that the client supports. It falls back to an expired one, so the client can report the problem.
func best(certs []*tls.Certificate, hello *tls.ClientHelloInfo) *tls.Certificate {
	if len(certs) == 1 {
		return certs[0]
	}
	nameless := *hello
	nameless.ServerName = "" // a default need not have it
	now, last := time.Now(), certs[0]
	for _, cert := range certs {
		if nameless.SupportsCertificate(cert) != nil {
			continue
		}
		if !now.Before(cert.Leaf.NotBefore) && now.Before(cert.Leaf.NotAfter) {
			return cert
		}
		last = cert
	}
	return last
}

func normalize(host string) string { return strings.ToLower(strings.TrimSuffix(host, ".")) }
