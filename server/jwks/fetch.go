package jwks

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
	"unicode"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/httpfetch"
)

const (
	fetchTimeout = 5 * time.Second
	maxDocument  = 1 << 20
	maxError     = 300
)

// fetch sends no credentials and follows no redirect: keys come from the place that was named.
func fetch(ctx context.Context, p intentions.JWTProvider) ([]jwt.Key, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, p.JWKSURL, nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", "application/jwk-set+json, application/json")
	req.Header.Set("User-Agent", "meshd")
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if p.CAPEM != "" {
		config.RootCAs = x509.NewCertPool()
		credential.AddRoots(config.RootCAs, []byte(p.CAPEM))
	}
	resp, err := httpfetch.Transport{TLS: config}.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // it is only read
	switch {
	case resp.StatusCode/100 == 3:
		return nil, fmt.Errorf("HTTP status %d: redirects are not followed, write the final URL", resp.StatusCode)
	case resp.StatusCode != http.StatusOK:
		return nil, fmt.Errorf("HTTP status %d", resp.StatusCode)
	}
	document, err := io.ReadAll(io.LimitReader(resp.Body, maxDocument+1))
	if err != nil {
		return nil, fmt.Errorf("read the answer: %w", err)
	}
	if len(document) > maxDocument {
		return nil, fmt.Errorf("the answer has more than %d bytes", maxDocument)
	}
	return jwt.ParseKeys(document)
}

// describe returns a failure as one short line for the provider's status.
func describe(err error) string {
	text := strings.Join(strings.FieldsFunc(err.Error(), unicode.IsControl), " ")
	text = strings.ToValidUTF8(text[:min(len(text), maxError)], "")
	if _, unknown := errors.AsType[x509.UnknownAuthorityError](err); unknown {
		text += ": write its root into ca_pem"
	}
	return text
}
