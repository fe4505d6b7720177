package ca

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"errors"
	"fmt"
	"math/big"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// ALPN protocols used between servers: Raft's own protocol, or gRPC.
const (
	ALPNRaft = "mesh-raft"
	ALPNPeer = "mesh-peer"
)

// Lifetimes of admission certificates. A server renews its certificate after half of AdmissionTTL. Certificates are backdated
// by AdmissionBackdate, so that servers tolerate twelve hours of clock skew. A wrong clock must not split a cluster, and
// validity dates offer no protection against an attacker who has the cluster key.
const (
	AdmissionTTL      = 24 * time.Hour
	AdmissionBackdate = 12 * time.Hour
)

// MaxAdmissionKeys is the maximum number of keys in AdmissionKeys.Present that another server checks.
const MaxAdmissionKeys = 8

// admissionPurpose names the signing subkey of the cluster key.
const admissionPurpose = "admission of servers"

// Admission authenticates the servers of a cluster to each other. Each server derives the same small CA from the cluster key and
// issues itself a spiffe.KindServer certificate, so nothing has to be requested or stored. Any process that has the cluster key counts
// as a server, and certificates from the mesh's own CA are not accepted. An Admission is safe for concurrent use.
//
// During a cluster key rotation, a server presents one certificate per cluster key, all for the same TLS key. The remote side needs to
// accept only one of them, so the servers don't have to switch keys at the same time.
type Admission struct {
	id spiffe.ID

	mu      sync.Mutex
	present []admissionCA
	accept  []admissionCA
	retired []string
	changed chan struct{}
	leaf    *tls.Certificate
}

// AdmissionKeys lists the cluster keys that an Admission uses.
type AdmissionKeys struct {
	// Present are the keys that this server proves possession of.
	Present []ClusterKey
	// Accept are the keys that admit other servers.
	Accept []ClusterKey
	// Retired are the IDs of former keys. They are used only to improve error messages.
	Retired []string
}

// admissionCA is the CA that is derived from one cluster key.
type admissionCA struct {
	keyID string
	key   ed25519.PrivateKey
	root  *x509.Certificate
}

// NewAdmission returns the Admission for the named server. Errors wrap ErrClusterKey or come from spiffe.ID.Valid.
func NewAdmission(key ClusterKey, trustDomain, name string) (*Admission, error) {
	a := &Admission{id: spiffe.Server(trustDomain, name), changed: make(chan struct{})}
	if err := a.id.Valid(); err != nil {
		return nil, fmt.Errorf("set up server authentication for %q: %w", name, err)
	}
	if err := a.SetKeys(AdmissionKeys{Present: []ClusterKey{key}, Accept: []ClusterKey{key}}); err != nil {
		return nil, err
	}
	return a, nil
}

// SetKeys replaces the keys for new handshakes. Owners of open connections wait for Changed, and then check Admits.
func (a *Admission) SetKeys(keys AdmissionKeys) error {
	present, err := admissionCAs(keys.Present, a.id.TrustDomain)
	if err != nil {
		return err
	}
	accept, err := admissionCAs(keys.Accept, a.id.TrustDomain)
	if err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.present, a.accept, a.retired, a.leaf = present, accept, slices.Clone(keys.Retired), nil
	close(a.changed)
	a.changed = make(chan struct{})
	return nil
}

// Changed returns a channel that is closed by the next SetKeys.
func (a *Admission) Changed() <-chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.changed
}

// ActiveKey returns the ID of the key that this server presents first.
func (a *Admission) ActiveKey() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.present[0].keyID
}

// Admits reports whether the other side of an established connection proved a key that is still accepted.
func (a *Admission) Admits(cs tls.ConnectionState) bool {
	return len(cs.PeerCertificates) > 0 && a.verifyKey(cs.PeerCertificates) == nil
}

func admissionCAs(keys []ClusterKey, trustDomain string) ([]admissionCA, error) {
	if len(keys) == 0 {
		return nil, fmt.Errorf("%w: the key is empty", ErrClusterKey)
	}
	all := make([]admissionCA, len(keys))
	for i, key := range keys {
		seed, err := key.Derive(admissionPurpose)
		if err != nil {
			return nil, err
		}
		c := &all[i]
		c.keyID, _ = key.ID() // it fails only if Derive does
		c.key = ed25519.NewKeyFromSeed(seed.Reveal())
		// Every server recreates this root. Only its name and key matter, and both come from the cluster key.
		root := &x509.Certificate{
			SerialNumber:          big.NewInt(1),
			Subject:               pkix.Name{Organization: []string{"meshd"}, CommonName: admissionPurpose},
			URIs:                  []*url.URL{{Scheme: "spiffe", Host: trustDomain}},
			NotBefore:             time.Unix(0, 0),
			NotAfter:              time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC), // RFC 5280, section 4.1.2.5: no expiration
			KeyUsage:              x509.KeyUsageCertSign,
			BasicConstraintsValid: true,
			IsCA:                  true,
			MaxPathLenZero:        true,
		}
		der, err := x509.CreateCertificate(rand.Reader, root, root, c.key.Public(), c.key)
		if err != nil {
			return nil, fmt.Errorf("%w: create the CA for server authentication: %w", ErrClusterKey, err)
		}
		if c.root, err = x509.ParseCertificate(der); err != nil {
			return nil, fmt.Errorf("%w: parse the CA for server authentication: %w", ErrClusterKey, err)
		}
	}
	return all, nil
}

// ID returns the identity that this server proves.
func (a *Admission) ID() spiffe.ID { return a.id }

// ServerConfig returns the TLS configuration for accepting other servers. After the handshake, PeerID identifies the server,
// and NegotiatedProtocol is ALPNRaft or ALPNPeer.
func (a *Admission) ServerConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, SessionTicketsDisabled: true, NextProtos: []string{ALPNRaft, ALPNPeer}, ClientAuth: tls.RequireAnyClientCert,
		GetCertificate:   func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return a.certificate(time.Now()) },
		VerifyConnection: func(cs tls.ConnectionState) error { return a.verify(cs, "", x509.ExtKeyUsageClientAuth) },
	}
}

// ClientConfig returns the TLS configuration for connecting with protocol alpn to the named server, or to any server in the
// cluster if name is "".
func (a *Admission) ClientConfig(name, alpn string) *tls.Config {
	config := clientBase("", []string{alpn})
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return a.certificate(time.Now()) }
	config.VerifyConnection = func(cs tls.ConnectionState) error { return a.verify(cs, name, x509.ExtKeyUsageServerAuth) }
	return config
}

// certificate returns the certificate to present. It issues a new one halfway through the current one's lifetime, or if the clock was set back.
func (a *Admission) certificate(now time.Time) (*tls.Certificate, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.leaf != nil && now.Before(a.leaf.Leaf.NotAfter.Add(-AdmissionTTL/2)) && now.After(a.leaf.Leaf.NotBefore.Add(AdmissionBackdate/2)) {
		return a.leaf, nil
	}
	private, err := GenerateKey()
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		URIs:                  []*url.URL{a.id.URL()},
		NotBefore:             now.Add(-AdmissionBackdate),
		NotAfter:              now.Add(AdmissionTTL),
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}
	made := &tls.Certificate{PrivateKey: private}
	for _, c := range a.present {
		template.Subject.SerialNumber = c.keyID // for the error message on a server that lacks this key
		der, err := x509.CreateCertificate(rand.Reader, template, c.root, private.Public(), c.key)
		if err != nil {
			return nil, fmt.Errorf("issue a certificate for %s: %w", a.id, err)
		}
		made.Certificate = append(made.Certificate, der)
	}
	if made.Leaf, err = x509.ParseCertificate(made.Certificate[0]); err != nil {
		return nil, fmt.Errorf("parse the certificate for %s: %w", a.id, err)
	}
	a.leaf = made
	return made, nil
}

// verify accepts a server in the trust domain that has an admission certificate. If name is set, it accepts only that server.
// Errors wrap the same sentinels as VerifyPeer.
func (a *Admission) verify(cs tls.ConnectionState, name string, usage x509.ExtKeyUsage) error {
	if len(cs.PeerCertificates) == 0 {
		return ErrNoCertificate
	}
	if cs.NegotiatedProtocol != ALPNRaft && cs.NegotiatedProtocol != ALPNPeer {
		return fmt.Errorf("%w: it negotiated %q instead of the server-to-server protocol", ErrUnexpectedPeer, cs.NegotiatedProtocol)
	}
	leaf := cs.PeerCertificates[0]
	peer, err := spiffe.FromCert(leaf)
	if err != nil {
		return err
	}
	if peer.Kind != spiffe.KindServer || peer.TrustDomain != a.id.TrustDomain {
		return fmt.Errorf("%w: %s is not a server in trust domain %s", ErrUnexpectedPeer, peer, a.id.TrustDomain)
	}
	now := time.Now()
	if err := checkTimes(leaf, peer, now); err != nil {
		return err
	}
	if leaf.KeyUsage&x509.KeyUsageDigitalSignature == 0 || !slices.Contains(leaf.ExtKeyUsage, usage) {
		return fmt.Errorf("%w: %s", ErrUsage, peer)
	}
	if err := a.verifyKey(cs.PeerCertificates); err != nil {
		return fmt.Errorf("%w: %s could not be authenticated with this server's cluster key: %w", ErrUntrusted, peer, err)
	}
	if name != "" && peer.Name != name {
		return fmt.Errorf("%w: connected to %s, expected %s", ErrUnexpectedPeer, peer, spiffe.Server(a.id.TrustDomain, name))
	}
	return nil
}

// verifyKey returns nil if an accepted cluster key signed one of the certificates. The handshake proves possession of only the
// first certificate's key, and the caller checks only its fields, so the others count only if they match it.
func (a *Admission) verifyKey(certs []*x509.Certificate) error {
	a.mu.Lock()
	accept, retired := a.accept, a.retired
	a.mu.Unlock()
	for _, cert := range certs[:min(len(certs), MaxAdmissionKeys)] {
		signed := func(c admissionCA) bool { return cert.CheckSignatureFrom(c.root) == nil }
		if sameAdmission(cert, certs[0]) && slices.ContainsFunc(accept, signed) {
			return nil
		}
	}
	theirs := certs[0].Subject.SerialNumber
	switch raw, err := hex.DecodeString(theirs); {
	case err != nil || len(raw) != clusterKeyIDBytes:
		return errors.New("its cluster_key_file contains a different key")
	case slices.Contains(retired, theirs):
		return fmt.Errorf("it uses key %s, which is retired; append the active key, %s, to its cluster_key_file", theirs, accept[0].keyID)
	default:
		return fmt.Errorf("it uses key %s, and this server uses %s; if the cluster key was rotated, append the new key to this server's cluster_key_file",
			theirs, accept[0].keyID)
	}
}

func sameAdmission(a, b *x509.Certificate) bool {
	return bytes.Equal(a.RawSubjectPublicKeyInfo, b.RawSubjectPublicKeyInfo) && a.NotBefore.Equal(b.NotBefore) && a.NotAfter.Equal(b.NotAfter) &&
		slices.EqualFunc(a.URIs, b.URIs, func(x, y *url.URL) bool { return x.String() == y.String() })
}
