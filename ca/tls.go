package ca

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// ErrNoLeaf is returned by a ServerOptions or ClientOptions callback while there is no leaf to present.
var ErrNoLeaf = errors.New("no certificate to present")

// ClientCertificate says whether a listener accepts clients without a certificate.
type ClientCertificate uint8

const (
	// ClientCertificateRequired rejects a client without a certificate. It is the zero value.
	ClientCertificateRequired ClientCertificate = iota
	// ClientCertificateOptional accepts a client without a certificate, but still rejects an invalid one. It is for the server's
	// API port, where users authenticate with tokens.
	ClientCertificateOptional
)

// ServerOptions configures ServerConfig. Leaf and Bundle are called on the goroutine of every handshake, so that their results
// can change at run time. They must not block.
type ServerOptions struct {
	// Leaf returns the certificate for the server name that the client sent, "" if it sent none.
	Leaf func(serverName string) (*tls.Certificate, error)
	// Pinned, if set, is tried first for a client that uses PinnedConfig. It returns a certificate with exactly the pinned roots,
	// or nil if they are unknown. This keeps pins working after a root rotation.
	Pinned func(pin Hash) *tls.Certificate
	// Bundle returns the roots that clients are verified against.
	Bundle func() Bundle
	// Accept makes the final decision on a verified client; nil rejects every certificate. See AcceptAny, Expect and ExpectKind.
	Accept func(spiffe.ID) error
	// ClientCertificate is whether a client must present one.
	ClientCertificate ClientCertificate
	// ALPN lists the application protocols in order of preference. A client that offers only other protocols is rejected. One that
	// offers none negotiates "", as does, by a special case in crypto/tls, one that offers only http/1.1 when only h2 is listed.
	// Check NegotiatedProtocol before using the connection.
	ALPN []string
}

// ServerConfig returns the configuration of a listener: TLS 1.3 only, without session tickets, so that every connection is
// verified in full by the rules of VerifyPeer. PeerID returns the client's identity after the handshake.
func ServerConfig(o ServerOptions) *tls.Config {
	config := &tls.Config{
		MinVersion:             tls.VersionTLS13,
		SessionTicketsDisabled: true,
		NextProtos:             o.ALPN,
		ClientAuth:             tls.RequireAnyClientCert,
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			if cert := o.pinned(hello); cert != nil {
				return unexpired(cert, nil)
			}
			if o.Leaf == nil {
				return nil, ErrNoLeaf
			}
			return unexpired(o.Leaf(hello.ServerName))
		},
		VerifyConnection: func(cs tls.ConnectionState) error {
			return verifyConnection(cs, o.Bundle, x509.ExtKeyUsageClientAuth, o.Accept)
		},
	}
	if o.ClientCertificate == ClientCertificateOptional {
		config.ClientAuth = tls.RequestClientCert
		verify := config.VerifyConnection
		config.VerifyConnection = func(cs tls.ConnectionState) error {
			if len(cs.PeerCertificates) == 0 {
				return nil
			}
			return verify(cs)
		}
	}
	return config
}

// pinProtocol, followed by the pin, is the last application protocol that a pinned client offers. No server selects it: it only
// tells the server which roots the client trusts.
const pinProtocol = "mesh-roots/"

func (o ServerOptions) pinned(hello *tls.ClientHelloInfo) *tls.Certificate {
	if o.Pinned == nil {
		return nil
	}
	for _, protocol := range hello.SupportedProtos {
		if text, ok := strings.CutPrefix(protocol, pinProtocol); ok {
			pin, _ := ParseHash(text) // the zero pin has no roots
			return o.Pinned(pin)
		}
	}
	return nil
}

// ClientOptions configures ClientConfig. Leaf and Bundle are called on the goroutine of every handshake, so that their results
// can change at run time. They must not block.
type ClientOptions struct {
	// Leaf returns our own certificate; nil presents none, for users who authenticate by token.
	Leaf func() (*tls.Certificate, error)
	// Bundle returns the roots that the server is verified against.
	Bundle func() Bundle
	// Accept makes the final decision on the verified server; nil rejects it. See Expect and ExpectKind.
	Accept func(spiffe.ID) error
	// ServerName is sent as SNI. It only selects the instance; Accept checks the server's identity.
	ServerName string
	// ALPN lists the application protocols in order of preference.
	ALPN []string
}

// ClientConfig returns the configuration of one connection, or of many to the same server name: TLS 1.3 only, never resumed, so
// that every connection verifies the server in full by the rules of VerifyPeer.
func ClientConfig(o ClientOptions) *tls.Config {
	config := clientBase(o.ServerName, o.ALPN)
	config.VerifyConnection = func(cs tls.ConnectionState) error {
		return verifyConnection(cs, o.Bundle, x509.ExtKeyUsageServerAuth, o.Accept)
	}
	if o.Leaf != nil {
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return unexpired(o.Leaf())
		}
	}
	return config
}

// PinnedConfig returns the configuration for a host that has no roots yet, only their hash from a join token or from
// `meshd server fingerprint`. The server must present its roots in its chain (Leaf.TLSWithRoots). They are used only if
// Bundle.Hash of them equals pin, and then the server is verified against them in full and must be of kind spiffe.KindServer.
// The connection's PeerID provides the trust domain. The zero pin rejects every server.
func PinnedConfig(pin Hash, serverName string, alpn []string) *tls.Config {
	if len(alpn) > 0 {
		alpn = append(slices.Clip(alpn), pinProtocol+pin.String())
	}
	config := clientBase(serverName, alpn)
	config.VerifyConnection = func(cs tls.ConnectionState) error {
		bundle, err := pinnedBundle(pin, cs.PeerCertificates)
		if err != nil {
			return err
		}
		trustDomain := bundle.TrustDomains()[0]
		get := func() Bundle { return bundle }
		return verifyConnection(cs, get, x509.ExtKeyUsageServerAuth, ExpectKind(trustDomain, spiffe.KindServer))
	}
	return config
}

// pinnedBundle returns the self-issued CA certificates in a presented chain as the roots of the leaf's trust domain, provided
// that their hash matches pin.
func pinnedBundle(pin Hash, presented Chain) (Bundle, error) {
	if len(presented) == 0 {
		return Bundle{}, ErrNoCertificate
	}
	id, err := spiffe.FromCert(presented[0])
	if err != nil {
		return Bundle{}, err
	}
	var roots []*x509.Certificate
	for _, cert := range presented[1:] {
		if bytes.Equal(cert.RawSubject, cert.RawIssuer) {
			roots = append(roots, cert)
		}
	}
	if len(roots) == 0 {
		return Bundle{}, fmt.Errorf("%w: %s presented no root certificate to compare with the pinned hash", ErrUntrusted, id)
	}
	bundle, err := NewBundle(id.TrustDomain, roots...)
	if err != nil {
		return Bundle{}, fmt.Errorf("%w: %w", ErrUntrusted, err)
	}
	if got := bundle.Hash(id.TrustDomain); pin.IsZero() || got != pin {
		return Bundle{}, fmt.Errorf("%w: the root certificates of %s have hash %s, but the pinned hash is %s", ErrUntrusted, id, got, pin)
	}
	return bundle, nil
}

func clientBase(serverName string, alpn []string) *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		SessionTicketsDisabled: true,
		ServerName:             serverName,
		NextProtos:             alpn,
		InsecureSkipVerify:     true, //nolint:gosec // host names prove nothing in the mesh: VerifyConnection checks chain and identity
	}
}

// verifyConnection runs in VerifyConnection, not in VerifyPeerCertificate, because crypto/tls skips the latter on a resumed
// connection.
func verifyConnection(cs tls.ConnectionState, bundle func() Bundle, usage x509.ExtKeyUsage, accept func(spiffe.ID) error) error {
	var roots Bundle
	if bundle != nil {
		roots = bundle()
	}
	_, _, err := verifyChain(roots, cs.PeerCertificates, time.Now(), usage, accept)
	return err
}

// unexpired returns cert unless it has expired, in which case the remote side would reject it with a less helpful error.
func unexpired(cert *tls.Certificate, err error) (*tls.Certificate, error) {
	if err != nil {
		return nil, err
	}
	if cert == nil {
		return nil, ErrNoLeaf
	}
	if cert.Leaf != nil {
		if late := time.Since(cert.Leaf.NotAfter); late > 0 {
			return nil, fmt.Errorf("%w: the local certificate expired %s ago", ErrExpired, late.Round(time.Second))
		}
	}
	return cert, nil
}

// PeerID returns the remote side's identity after a handshake that was verified by ServerConfig, ClientConfig or PinnedConfig.
// It returns ErrNoCertificate if the client presented no certificate.
func PeerID(cs tls.ConnectionState) (spiffe.ID, error) {
	if !cs.HandshakeComplete || len(cs.PeerCertificates) == 0 {
		return spiffe.ID{}, ErrNoCertificate
	}
	return spiffe.FromCert(cs.PeerCertificates[0])
}
