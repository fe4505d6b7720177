package federation

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"path"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"

	"github.com/meshd/meshd/ca/svid"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/server/state"
)

const (
	fetchTimeout = 10 * time.Second
	maxRedirects = 3
)

// fetch returns an endpoint's bundle in the form that hosts receive.
func fetch(ctx context.Context, r state.Reader, f catalog.Federation) ([]byte, error) {
	config, err := endpointTLS(r, f)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, f.URL, http.NoBody)
	if err != nil {
		return nil, err
	}
	web := http.Client{Timeout: fetchTimeout, CheckRedirect: checkRedirect, Transport: httpfetch.Transport{TLS: config}}
	resp, err := web.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // only read
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("the endpoint returned HTTP status %d", resp.StatusCode)
	}
	data, err := httpfetch.ReadBody(resp, svid.MaxBundle)
	if err != nil {
		return nil, fmt.Errorf("read the endpoint's response: %w", err)
	}
	bundle, err := svid.ParseBundle(data)
	if err != nil {
		return nil, fmt.Errorf("invalid response from the endpoint: %w", err)
	}
	return bundle.MarshalJSON()
}

// checkRedirect keeps another organization from redirecting the servers to hosts that the operator didn't configure.
func checkRedirect(next *http.Request, before []*http.Request) error {
	if next.URL.Scheme != "https" || next.URL.Host != before[0].URL.Host || len(before) > maxRedirects {
		return errors.New("the endpoint redirects to another host or too many times: set url to the final address")
	}
	return nil
}

func endpointTLS(r state.Reader, f catalog.Federation) (*tls.Config, error) {
	if f.Profile == catalog.ProfileWeb {
		return &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: credential.InlineRoots(f.CAPEM)}, nil
	}
	domain, err := spiffeid.TrustDomainFromString(f.EndpointDomain())
	if err != nil {
		return nil, fmt.Errorf("endpoint_id: %w", err)
	}
	roots := Bundle(r, domain.Name()).Roots
	if len(roots) == 0 {
		return nil, fmt.Errorf("cannot verify the endpoint: add the roots of %s to that trust domain's federation as its bundle", domain)
	}
	return tlsconfig.TLSClientConfig(x509bundle.FromX509Authorities(domain, roots), func(id spiffeid.ID, _ [][]*x509.Certificate) error {
		if match, _ := path.Match(f.EndpointID, id.String()); !match {
			return fmt.Errorf("the endpoint's identity is %s, but endpoint_id is %s", id, f.EndpointID)
		}
		return nil
	}), nil
}
