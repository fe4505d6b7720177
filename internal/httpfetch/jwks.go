package httpfetch

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/meshd/meshd/internal/credential"
)

const (
	// MaxJWKS is the size limit of a JSON Web Key Set.
	MaxJWKS = 1 << 20
	// jwksTimeout is short enough to leave time to respond to an agent that is waiting to join.
	jwksTimeout = 5 * time.Second
)

// JWKS downloads a JSON Web Key Set. caPEM contains the URL's root certificates, or is empty for the system's roots.
// It sends no credentials and follows no redirects, so keys come only from the configured URL.
func JWKS(ctx context.Context, url, caPEM string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, jwksTimeout)
	defer cancel()

	transport := Transport{TLS: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: credential.InlineRoots(caPEM)}}
	header := http.Header{"Accept": {"application/jwk-set+json, application/json"}, "User-Agent": {"meshd"}}
	document, _, err := Get(ctx, transport, url, header, MaxJWKS)

	// The status text comes from the remote server, so it is left out.
	switch status, ok := errors.AsType[*StatusError](err); {
	case ok && status.Code/100 == 3:
		return nil, fmt.Errorf("HTTP status %d: redirects are not followed, so use the final URL", status.Code)
	case ok:
		return nil, fmt.Errorf("HTTP status %d", status.Code)
	default:
		return document, err
	}
}
