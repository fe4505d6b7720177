// Package kube is a read-only client for the Kubernetes API. It fetches single objects, and keeps
// collections up to date with list and watch.
package kube

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/rejection"
)

const (
	connectTimeout = 5 * time.Second
	// pingAfter limits how long a watch can go without noticing a dead connection.
	pingAfter = 15 * time.Second
	// maxResponseSize bounds an object, or a page of a list.
	maxResponseSize = 64 << 20
)

// Connection holds the settings for connecting to an API server. Its files are read on every request,
// so they can be replaced at any time.
type Connection struct {
	// Address is the URL of the API.
	Address string `json:"address"`
	// TokenFile has the token of a service account.
	TokenFile string `json:"token_file,omitempty"`
	// CAFile contains the API server's root certificates. The default is the system roots.
	CAFile string `json:"ca_file,omitempty"`
	// CertificateFile and KeyFile hold a client certificate to use instead of a token.
	CertificateFile string `json:"certificate_file,omitempty"`
	KeyFile         string `json:"key_file,omitempty"`
}

// Validate reports every problem as catalog.FieldErrors. It does no I/O.
func (c Connection) Validate() error {
	var p catalog.Problems
	if u, err := url.Parse(c.Address); err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil || strings.ContainsAny(c.Address, "?#") {
		p.Add("address", "must be the https:// URL of the API server, as shown by kubectl cluster-info")
	}
	if c.TokenFile == "" && c.CertificateFile == "" {
		p.Add("token_file", "missing: specify a file that contains a service account token, or set certificate_file and key_file")
	}
	if (c.CertificateFile == "") != (c.KeyFile == "") {
		p.Add("key_file", "must be set together with certificate_file")
	}
	for _, file := range [][2]string{{"token_file", c.TokenFile}, {"ca_file", c.CAFile}, {"certificate_file", c.CertificateFile}, {"key_file", c.KeyFile}} {
		if file[1] != "" && !filepath.IsAbs(file[1]) {
			p.Add(file[0], "must be an absolute file path") // omit the value, which might be the token
		}
	}
	return p.Err()
}

// Status is an error response from the API.
type Status struct {
	Code    int
	Message string
	// Details identifies the affected object, if the response came from the API server itself.
	Details struct {
		Kind, Name string
		// RetryAfterSeconds is how long an overloaded API server asks its clients to wait.
		RetryAfterSeconds int
	}
}

func (s *Status) Error() string {
	hint := map[int]string{
		http.StatusUnauthorized: ": the token or certificate has expired or belongs to another cluster",
		http.StatusForbidden:    ": grant the role described in docs/guide/kubernetes.md",
	}[s.Code]
	return fmt.Sprintf("%d %.300q%s", s.Code, s.Message, hint)
}

// Classify marks an error as a rejection of the connection's credentials, if it is one. The other arguments are as in
// rejection.Client.
func (c Connection) Classify(err error, verifier, block, needs string) error {
	held := rejection.Certificate(verifier, block+".certificate_file", c.CertificateFile)

	status, responded := errors.AsType[*Status](err)
	if !responded {
		return held.ClassifyTLS(err)
	}

	// The API server also rejects certificates with an HTTP status.
	if c.TokenFile != "" {
		held = rejection.Credential{Verifier: verifier, Noun: "token", Setting: block + ".token_file", File: c.TokenFile}
	}

	held.Needs = needs

	return held.ClassifyStatus(err, status.Code)
}

// Absent reports whether the API server confirmed that the named object doesn't exist. A 404 from
// a load balancer in front of it doesn't count.
func Absent(err error, name string) bool {
	s, ok := errors.AsType[*Status](err)
	return ok && s.Code == http.StatusNotFound && s.Details.Name == name && name != ""
}

// Get reads the JSON at a path. Its errors are the same for the same cause, so that each is
// logged once.
func (c Connection) Get(ctx context.Context, path string, into any) error {
	return c.call(ctx, path, nil, "application/json, */*", decodeInto(into))
}

func decodeInto(into any) func(io.Reader) error {
	return func(body io.Reader) error { return json.NewDecoder(io.LimitReader(body, maxResponseSize)).Decode(into) }
}

// call sends a request on a dedicated connection. It does not follow redirects.
func (c Connection) call(ctx context.Context, path string, query url.Values, accept string, read func(io.Reader) error) (err error) {
	defer func() {
		if op, ok := errors.AsType[*net.OpError](err); ok && rejection.CertificateAlert(err) == nil {
			err = fmt.Errorf("%s: %w", c.Address, op.Err) // without the local port
		}
		if err != nil {
			err = fmt.Errorf("GET %s: %w", path, err)
		}
	}()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, strings.TrimRight(c.Address, "/")+path, http.NoBody)
	if err != nil {
		return err
	}
	req.URL.RawQuery = query.Encode()
	req.Header.Set("Accept", accept)
	req.Header.Set("User-Agent", "meshd")
	secure, err := c.authenticate(req)
	if err != nil {
		return err
	}
	transport := &http.Transport{
		DialContext: (&net.Dialer{Timeout: connectTimeout}).DialContext, TLSClientConfig: secure, TLSHandshakeTimeout: 2 * connectTimeout,
		DisableKeepAlives: true, ForceAttemptHTTP2: true, HTTP2: &http.HTTP2Config{SendPingTimeout: pingAfter},
	}
	defer transport.CloseIdleConnections()
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close() //nolint:errcheck // only read
	if resp.StatusCode != http.StatusOK {
		refusal := &Status{Message: http.StatusText(resp.StatusCode)}
		_ = json.NewDecoder(io.LimitReader(resp.Body, 8<<10)).Decode(refusal) // the response may not come from the API server
		refusal.Code = resp.StatusCode
		if seconds, err := strconv.Atoi(resp.Header.Get("Retry-After")); err == nil {
			refusal.Details.RetryAfterSeconds = seconds
		}
		return refusal
	}
	return read(resp.Body)
}

// authenticate adds the token to a request, and returns the TLS configuration to use.
func (c Connection) authenticate(req *http.Request) (*tls.Config, error) {
	secure := &tls.Config{MinVersion: tls.VersionTLS12}
	if c.TokenFile != "" {
		data, err := credential.ReadFile(c.TokenFile)
		if err != nil {
			return nil, fmt.Errorf("token_file: %w", err)
		}
		words := strings.Fields(credential.Clean(data))
		if len(words) != 1 {
			return nil, fmt.Errorf("token_file: %s must contain exactly one token", c.TokenFile)
		}
		req.Header.Set("Authorization", "Bearer "+words[0])
	}
	var err error
	if secure.RootCAs, err = credential.Roots(c.CAFile); errors.Is(err, credential.ErrNoCertificate) {
		return nil, fmt.Errorf("ca_file: %w; if you copied it from a kubeconfig, decode it from base64 first", err)
	} else if err != nil {
		return nil, fmt.Errorf("ca_file: %w", err)
	}
	if c.CertificateFile == "" {
		return secure, nil
	}
	pair, err := credential.KeyPair(c.CertificateFile, c.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("certificate_file and key_file: %w", err)
	}
	secure.Certificates = []tls.Certificate{pair}
	return secure, nil
}
