// Package attest implements node attestation. It verifies the proof that a host presents instead of a join token: a JWT from an
// issuer that a join rule trusts, a certificate and its key, the identity of a Nomad allocation, Kubernetes pod or ECS task, or
// a cloud provider's instance identity document.
package attest

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/httpfetch"
)

const (
	// leeway is the allowed clock skew.
	leeway = time.Minute
	// fresh is the maximum age of a signature made with a certificate's key.
	fresh = 5 * time.Minute
	// maxLife limits token lifetimes, because a long-lived token is just another static secret.
	maxLife = 24 * time.Hour
	// anyLife is the limit that also accepts a token that never expires.
	anyLife time.Duration = -1
)

// ErrIssuerUnavailable is wrapped when the issuer's keys or a workload's status on its platform
// could not be fetched. The host may retry.
var ErrIssuerUnavailable = errors.New("cannot query the issuer")

// Verified is the identity established by a successful attestation.
type Verified struct {
	Claims catalog.Claims
	// ID identifies the proof. The same proof can't be presented under a different ID.
	ID string
	// Machine indicates that ID identifies an instance or an allocation, and is the same in all of its proofs.
	Machine bool
	// Key is a hash of the host's own key, if the proof is a certificate.
	Key string
	// Issued is when the proof was issued, if it states that. Expires is when it expires.
	Issued, Expires time.Time
	// Namespace and Allocation name an allocation, a pod or a task, as in state.Allocation.
	Namespace, Allocation string
}

// Checker verifies attestation proofs and caches issuers' public keys. It is safe for concurrent use.
type Checker struct {
	mu   sync.Mutex
	keys map[source]keySet
	now  func() time.Time
	// keyFetches limits the requests that unauthenticated clients can cause.
	keyFetches keyFetches
	// issuers are Azure's intermediate CAs, oldest first. downloads fetches them.
	issuers   []*x509.Certificate
	downloads http.RoundTripper
}

// New returns a Checker.
func New() *Checker {
	return &Checker{keys: map[source]keySet{}, now: time.Now, downloads: httpfetch.Transport{}}
}

// Certificate checks that the holder of a chain (DER, leaf first) signed the binding.
func (c *Checker) Certificate(rule catalog.X509Proof, chain [][]byte, b ca.HostProof, signature []byte) (Verified, error) {
	if len(chain) == 0 {
		return Verified{}, errors.New("no certificate was presented")
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return Verified{}, fmt.Errorf("invalid host certificate: %w", err)
	}
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), CurrentTime: c.now(), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	if !credential.AddRoots(options.Roots, rule.CAPEM) {
		return Verified{}, errors.New("the rule has no valid root certificate")
	}
	for _, der := range chain[1:] {
		if cert, err := x509.ParseCertificate(der); err == nil {
			options.Intermediates.AddCert(cert)
		}
	}
	if err := verify(leaf, options); err != nil {
		return Verified{}, fmt.Errorf("invalid host certificate (%s, issued by %s): %w", leaf.Subject, leaf.Issuer, err)
	}
	if off := c.now().Sub(b.Time); off.Abs() > fresh {
		return Verified{}, fmt.Errorf("the proof was created at %s and is valid for only %s: synchronize the clocks", b.Time.UTC().Format(time.RFC3339), fresh)
	}
	algorithm, err := algorithmOf(leaf.PublicKey)
	if err != nil {
		return Verified{}, err
	}
	if err := leaf.CheckSignature(algorithm, b.Text(), signature); err != nil {
		return Verified{}, errors.New("invalid signature: the host does not have the certificate's private key, or it signed a different request")
	}
	id := sha256.Sum256(append(b.Text(), leaf.Raw...))
	return Verified{Claims: claimsOf(leaf), ID: hex.EncodeToString(id[:]), Key: ca.KeyOf(leaf).String(), Expires: b.Time.Add(fresh)}, nil
}

// verify checks a chain, which may have been issued ahead of the server's clock. Its errors suggest fixes for the most common problems.
func verify(leaf *x509.Certificate, options x509.VerifyOptions) error {
	_, err := leaf.Verify(options)
	var flaw x509.CertificateInvalidError
	if errors.As(err, &flaw) && flaw.Reason == x509.Expired {
		options.CurrentTime = options.CurrentTime.Add(leeway)
		if _, later := leaf.Verify(options); later == nil {
			return nil
		}
	}
	switch {
	case err == nil:
		return nil
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return fmt.Errorf("%w: the host must also present the intermediate certificates, and the rule's ca_pem must contain the root", err)
	case errors.As(err, &flaw) && flaw.Reason == x509.IncompatibleUsage:
		return fmt.Errorf("%w: the certificate must have the extended key usage clientAuth", err)
	default:
		return err
	}
}

func algorithmOf(key any) (x509.SignatureAlgorithm, error) {
	switch key.(type) {
	case *ecdsa.PublicKey:
		return x509.ECDSAWithSHA256, nil
	case *rsa.PublicKey:
		return x509.SHA256WithRSA, nil
	case ed25519.PublicKey:
		return x509.PureEd25519, nil
	default:
		return 0, fmt.Errorf("key type %T is not supported for node attestation", key)
	}
}

// claimsOf returns the names in a certificate. Hostnames are case-insensitive. "host" is the hostname without its domain.
// [catalog.JoinRule.Admit] derives it from the DNS names that match the rule, so it is set here only for a certificate without DNS names.
func claimsOf(leaf *x509.Certificate) catalog.Claims {
	claims := catalog.Claims{
		"organization": leaf.Subject.Organization, "organizational_unit": leaf.Subject.OrganizationalUnit,
		"issuer_common_name": {leaf.Issuer.CommonName},
	}

	// A rule may trust the mesh's own external CA. A node's host stamp must not let it join under a second name.
	commonName := leaf.Subject.CommonName
	if strings.HasPrefix(commonName, "meshd-host-") && strings.HasSuffix(commonName, ".node.mesh") {
		commonName = ""
	}

	if commonName != "" {
		claims["common_name"] = []string{commonName}
	}
	for _, u := range leaf.URIs {
		claims["uri"] = append(claims["uri"], u.String())
	}
	for _, ip := range leaf.IPAddresses {
		claims["ip"] = append(claims["ip"], ip.String())
	}
	for _, name := range leaf.DNSNames {
		claims["dns"] = append(claims["dns"], strings.ToLower(name))
	}
	if host, _, _ := strings.Cut(commonName, "."); host != "" && len(leaf.DNSNames) == 0 {
		claims["host"] = []string{strings.ToLower(host)}
	}
	return claims
}

// JWT verifies a token from an issuer.
func (c *Checker) JWT(ctx context.Context, rule catalog.JWTProof, token string) (Verified, error) {
	payload, err := c.payload(ctx, source{inline: rule.JWKS, url: rule.JWKSURL, roots: rule.CAPEM}, token)
	if err != nil {
		return Verified{}, err
	}
	return c.read(rule, token, payload, maxLife)
}
