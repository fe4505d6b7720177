// Package stepca issues leaf certificates through a JWK provisioner in smallstep's step-ca. The server puts the certificate's names in
// a one-time token, binds the token to the host's CSR, and signs it with the provisioner's key.
package stepca

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/external"
	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/internal/rejection"
)

// Config is the step_ca block of server.hcl.
type Config struct {
	// Address is https://host:port, with one of the CA's dnsNames.
	Address string `json:"address"`
	// RootFile contains the CA's root, which becomes the mesh's root.
	RootFile string `json:"root_file"`
	// TLSCAFile contains the roots for the TLS certificate at Address, if the CA didn't issue it.
	TLSCAFile string `json:"tls_ca_file,omitempty"`
	// Provisioner is the name of a JWK provisioner.
	Provisioner string `json:"provisioner"`
	// PasswordFile decrypts the provisioner's key.
	PasswordFile string `json:"password_file,omitempty"`
	// KeyFile contains the provisioner's private key as a JWK. By default, the encrypted key is fetched from the CA.
	KeyFile string `json:"key_file,omitempty"`
}

const signPath = "/1.0/sign"

// Backend implements external.Backend.
type Backend struct {
	config  Config
	client  *external.Client
	key     provisionerKey
	longest atomic.Pointer[limit]
}

// limit is the maximum validity that the CA stated in a rejection. It expires after a while, since the CA's limit may be raised.
type limit struct {
	validity time.Duration
	until    time.Time
}

// New returns a backend for the CA with this root.
func New(config Config, root *x509.Certificate) *Backend {
	trust := func() (*tls.Config, error) {
		pool, err := pemfile.Pool(config.TLSCAFile)
		if pool == nil {
			pool = x509.NewCertPool()
			pool.AddCert(root)
		}
		return external.TLSConfig(pool), err
	}
	return &Backend{config: config, client: &external.Client{Name: "step-ca", URL: strings.TrimRight(config.Address, "/"), TLS: trust}}
}

// Issue implements external.Backend.
func (b *Backend) Issue(ctx context.Context, order external.Order) (ca.Chain, error) {
	chain, err := b.issue(ctx, order)
	if external.Status(err) == http.StatusUnauthorized { // the provisioner may have a new key
		if _, err = b.loadKey(ctx); err == nil {
			chain, err = b.issue(ctx, order)
		}
	}
	if external.Status(err) == http.StatusForbidden {
		// No API endpoint exposes the limit that a provisioner inherits from its authority.
		_, text, _ := strings.Cut(err.Error(), "maximum certificate duration of ")
		if validity, bad := time.ParseDuration(strings.TrimRight(text, ".")); bad == nil {
			b.longest.Store(&limit{validity: validity, until: time.Now().Add(10 * time.Minute)})
			chain, err = b.issue(ctx, order)
		}
	}
	switch external.Status(err) {
	case http.StatusUnauthorized:
		err = fmt.Errorf("%w: %w; check that the key of provisioner %q is correct, that the clocks are in sync, and that the address is one of the CA's dnsNames",
			ca.ErrIssuer, err, b.config.Provisioner)
		if b.config.KeyFile == "" { // the key has just come from the CA
			return nil, err
		}
		held := rejection.Credential{
			Verifier: "step-ca", Noun: "provisioner key", Setting: "ca.step_ca.key_file", File: b.config.KeyFile,
		}
		return nil, held.Rejected(err, "401 Unauthorized, which clock skew or an address outside its dnsNames also causes")
	case http.StatusForbidden, http.StatusBadRequest:
		return nil, order.Refused(err)
	default:
		return chain, err
	}
}

func (b *Backend) issue(ctx context.Context, order external.Order) (ca.Chain, error) {
	signer, err := b.signer(ctx)
	if err != nil {
		return nil, err
	}
	now := time.Now().UTC().Truncate(time.Second)
	start, end := now.Add(-ca.Backdate), now.Add(order.TTL)
	if !order.NotAfter.IsZero() {
		end = order.NotAfter
	}
	if l := b.longest.Load(); l != nil && now.Before(l.until) && end.Sub(start) > l.validity {
		end = start.Add(l.validity)
	}
	fingerprint := sha256.Sum256(order.CSR)
	// Omit iat, for which step-ca allows only one minute of clock skew.
	token, err := jwt.Signed(signer).Claims(map[string]any{
		"iss": b.config.Provisioner, "aud": b.client.URL + signPath, "jti": rand.Text(),
		"nbf": start.Unix(), "exp": now.Add(ca.Backdate).Unix(),
		"sub":  cmp.Or(order.CommonName(), fmt.Sprintf("meshd %s", order.ID.Kind)), // becomes the common name, and can't be empty
		"sans": append(order.Hosts(), order.ID.String()),
		"cnf":  map[string]string{"x5rt#S256": base64.RawURLEncoding.EncodeToString(fingerprint[:])},
	}).Serialize()
	if err != nil {
		return nil, fmt.Errorf("sign a token for step-ca: %w", err)
	}
	var answer struct {
		Chain []string `json:"certChain"`
	}
	body := map[string]any{"csr": order.PEM(), "ott": token, "notBefore": start, "notAfter": end}
	if err := b.client.Call(ctx, signPath, nil, body, &answer); err != nil {
		return nil, err
	}
	return external.ParseChain(answer.Chain...)
}

// Check implements external.Backend.
func (b *Backend) Check(ctx context.Context) error {
	if err := b.client.Call(ctx, "/health", nil, nil, new(struct{})); err != nil {
		return err
	}
	_, err := b.loadKey(ctx)
	return err
}

// Inspect implements external.Backend. By default, step-ca renews a certificate for any holder, so a stolen key or a deleted
// node would keep its identity forever.
func (b *Backend) Inspect(ctx context.Context, leaf *ca.Leaf) error {
	holder := &external.Client{Name: b.client.Name, URL: b.client.URL, TLS: func() (*tls.Config, error) {
		config, err := b.client.TLS()
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return leaf.TLS(), nil }
		return config, err
	}}
	defer holder.Close()
	err := holder.Call(ctx, "/1.0/renew", nil, struct{}{}, new(struct{}))
	switch status := external.Status(err); {
	case status == http.StatusUnauthorized:
		return nil
	case status != 0: // a proxy in front of the CA has dropped the certificate, but holders can also renew by a token
		if found, err := b.provisioner(ctx); err != nil || found.Claims.DisableRenewal {
			return err
		}
	case err != nil:
		return err
	}
	return fmt.Errorf("%w: step-ca allows hosts to renew certificates without going through the servers, so identities could not be revoked: "+
		"run step ca provisioner update %s --disable-renewal", ca.ErrIssuer, b.config.Provisioner)
}

// Advice implements external.Backend.
func (b *Backend) Advice() string {
	return fmt.Sprintf("the X.509 template of provisioner %q must leave .SANs unchanged and allow serverAuth and clientAuth", b.config.Provisioner)
}
