package certstore

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
)

const (
	// ALPN is the protocol of TLS-ALPN-01. A listener offers it last, and closes a connection that has chosen it after the handshake.
	ALPN = "acme-tls/1"
	// ChallengePath begins the paths of HTTP-01.
	ChallengePath = "/.well-known/acme-challenge/"
)

// IsChallenge reports whether a client offers only the TLS-ALPN-01 protocol (RFC 8737, section 3).
func IsChallenge(hello *tls.ClientHelloInfo) bool {
	return len(hello.SupportedProtos) == 1 && hello.SupportedProtos[0] == ALPN
}

// HTTPChallenge returns the response body if the request matches one of the gateway's pending challenges. host may include a port.
func (s *Store) HTTPChallenge(gateway catalog.Name, host, path string) (body string, ok bool) {
	token, ok := strings.CutPrefix(path, ChallengePath)
	if !ok {
		return "", false
	}
	host, _, _ = strings.Cut(host, ":")
	c, ok := s.of(gateway).http[token]
	if !ok || c.Host != normalize(host) {
		return "", false
	}
	return c.KeyAuthorization, true
}

func (x *index) addChallenge(c tlscert.Challenge) (err error) {
	switch c.Type {
	case tlscert.HTTP01:
		x.http[c.Token] = c
	case tlscert.TLSALPN01:
		x.alpn[c.Host], err = challengeCertificate(c)
	default:
		err = fmt.Errorf("the proxy does not support challenge type %q", c.Type)
	}
	return err
}

// challengeCertificate creates the TLS-ALPN-01 certificate. Its key proves nothing, so each proxy generates its own.
func challengeCertificate(c tlscert.Challenge) (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	digest := sha256.Sum256([]byte(c.KeyAuthorization))
	value, err := asn1.Marshal(digest[:])
	if err != nil {
		return nil, err
	}
	acmeIdentifier := asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 1, 31}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "ACME challenge"}, DNSNames: []string{c.Host},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		ExtraExtensions: []pkix.Extension{{Id: acmeIdentifier, Critical: true, Value: value}},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, nil
}
