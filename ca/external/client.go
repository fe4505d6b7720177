package external

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/httpfetch"
)

// Limits on calls to a CA. When a whole fleet renews at the same time, requests queue here rather than at the CA.
const (
	callTimeout    = 5 * time.Second
	idleTimeout    = 90 * time.Second
	maxConnections = 16
	maxAnswer      = 1 << 20
)

// Client calls a JSON API. It does not follow redirects, so credentials are sent only to the configured address.
type Client struct {
	// Name is the CA product's name, for errors.
	Name string
	// URL is the base URL that paths are appended to.
	URL string
	// TLS is called at first use, and again after a failure, so that a repaired file needs no restart.
	TLS func() (*tls.Config, error)

	mu        sync.Mutex
	transport *http.Transport
}

// StatusError is an unsuccessful HTTP response from the CA.
type StatusError struct {
	Status  int
	Message string
}

func (r *StatusError) Error() string { return fmt.Sprintf("HTTP status %d: %s", r.Status, r.Message) }

// Is matches ca.ErrUnavailable if the CA is overloaded, sealed or failing, or is a Vault standby that lags behind (412).
func (r *StatusError) Is(target error) bool {
	return target == ca.ErrUnavailable &&
		(r.Status >= http.StatusInternalServerError || r.Status == http.StatusTooManyRequests || r.Status == http.StatusPreconditionFailed)
}

// Status returns the HTTP status of a StatusError in err, or 0.
func Status(err error) int {
	if failed, ok := errors.AsType[*StatusError](err); ok {
		return failed.Status
	}
	return 0
}

// Call sends a POST with in, or a GET if in is nil, and decodes the response into out.
func (c *Client) Call(ctx context.Context, path string, header http.Header, in, out any) error {
	status, data, err := c.exchange(ctx, path, header, in)
	switch {
	case err != nil:
	case status != http.StatusOK && status != http.StatusCreated:
		err = &StatusError{Status: status, Message: cmp.Or(reason(data), http.StatusText(status))}
	case json.Unmarshal(data, out) != nil:
		err = fmt.Errorf("the response does not look like it came from %s: check the address", c.Name)
	default:
		return nil
	}
	return fmt.Errorf("%s at %s%s: %w", c.Name, c.URL, path, err)
}

// reason returns the message in an error body as one line. step-ca sends a single message, and Vault sends a list.
func reason(body []byte) string {
	var answer struct {
		Message string   `json:"message"`
		Errors  []string `json:"errors"`
	}
	if json.Unmarshal(body, &answer) != nil {
		return ""
	}
	return fmt.Sprintf("%.500s", strings.Join(strings.Fields(answer.Message+strings.Join(answer.Errors, "; ")), " "))
}

func (c *Client) exchange(ctx context.Context, path string, header http.Header, in any) (status int, data []byte, err error) {
	method := http.MethodGet
	if in != nil {
		method = http.MethodPost
		if data, err = json.Marshal(in); err != nil {
			return 0, nil, err
		}
	}
	limited, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(limited, method, c.URL+path, bytes.NewReader(data))
	if err != nil {
		return 0, nil, err
	}
	maps.Copy(req.Header, header)
	req.Header.Set("Content-Type", "application/json")
	req.Header["Idempotency-Key"] = nil // not sent: lets net/http retry on a connection that the CA has just closed
	transport, err := c.connect()
	if err != nil {
		return 0, nil, err
	}
	resp, err := transport.RoundTrip(req)
	if err == nil {
		defer resp.Body.Close() //nolint:errcheck // it was only read
		if data, err = httpfetch.ReadBody(resp, maxAnswer); err == nil {
			return resp.StatusCode, data, nil
		}
	}
	if ctx.Err() != nil {
		return 0, nil, ctx.Err()
	}
	if errors.As(err, new(*tls.CertificateVerificationError)) {
		c.Close()
		return 0, nil, fmt.Errorf("%w: %w; check the address, and set tls_ca_file to the root certificate that the CA uses for TLS", ca.ErrIssuer, err)
	}
	return 0, nil, fmt.Errorf("%w: %s", ca.ErrUnavailable, err.Error()) // not wrapped: our deadline is not the caller's
}

func (c *Client) connect() (*http.Transport, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.transport == nil {
		config, err := c.TLS()
		if err != nil {
			return nil, fmt.Errorf("tls_ca_file: %w", err)
		}
		c.transport = &http.Transport{
			Proxy: http.ProxyFromEnvironment, DialContext: (&net.Dialer{Timeout: callTimeout}).DialContext,
			TLSClientConfig: config, TLSHandshakeTimeout: callTimeout,
			MaxConnsPerHost: maxConnections, MaxIdleConnsPerHost: maxConnections, IdleConnTimeout: idleTimeout,
		}
	}
	return c.transport, nil
}

// Close closes idle connections before they time out. The client stays usable.
func (c *Client) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.transport != nil {
		c.transport.CloseIdleConnections()
		c.transport = nil
	}
}

// TLSConfig trusts roots, or the system roots if roots is nil. The CA's own TLS certificate often chains to the mesh's root, so
// mesh leaves are rejected: a service with the right DNS name must not be able to collect the servers' credentials.
func TLSConfig(roots *x509.CertPool) *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots, VerifyConnection: func(cs tls.ConnectionState) error {
		if id, err := spiffe.FromCert(cs.PeerCertificates[0]); err == nil {
			return fmt.Errorf("it presents the mesh identity %s, but a CA cannot depend on the mesh that it issues certificates for", id)
		}
		return nil
	}}
}

// ParseChain parses the PEM certificates in a response.
func ParseChain(texts ...string) (ca.Chain, error) {
	chain, err := pemfile.ParseCertificates([]byte(strings.Join(texts, "\n")))
	if err != nil {
		return nil, fmt.Errorf("%w: invalid response from the CA: %w", ca.ErrIssuer, err)
	}
	return chain, nil
}
