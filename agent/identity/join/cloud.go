package join

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/httpfetch"
)

// The clouds whose metadata services can attest a host.
const (
	AWS   = "aws"
	GCP   = "gcp"
	Azure = "azure"
)

const (
	// defaultMetadata is the same in all three clouds.
	defaultMetadata = "http://169.254.169.254"
	metadataTimeout = 5 * time.Second
	maxDocument     = 32 << 10
)

// document asks the metadata service for the signed document of this instance.
func (p *Proof) document(ctx context.Context, challenge ca.Challenge) (string, error) {
	switch p.Cloud {
	case AWS:
		session, err := p.metadata(ctx, http.MethodPut, "/latest/api/token", "X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "60")
		if err != nil {
			return "", fmt.Errorf("%w; to reach it from a container, set the instance's metadata hop limit to 2", err)
		}
		return p.metadata(ctx, http.MethodGet, "/latest/dynamic/instance-identity/rsa2048", "X-Aws-Ec2-Metadata-Token", session)
	case GCP:
		path := "/computeMetadata/v1/instance/service-accounts/default/identity?format=full&audience=" + url.QueryEscape(challenge.Audience())
		token, err := p.metadata(ctx, http.MethodGet, path, "Metadata-Flavor", "Google")
		if err != nil {
			return "", fmt.Errorf("%w; the instance needs a service account", err)
		}
		return token, nil
	case Azure:
		text, err := p.metadata(ctx, http.MethodGet, "/metadata/attested/document?api-version=2020-09-01&nonce="+challenge.Nonce(), "Metadata", "true")
		if err != nil {
			return "", err
		}
		var answer struct {
			Signature string `json:"signature"`
		}
		if json.Unmarshal([]byte(text), &answer) != nil || answer.Signature == "" {
			return "", errors.New("the response is not an attested document")
		}
		return answer.Signature, nil
	default:
		return "", errors.New("unknown cloud provider")
	}
}

// metadata makes one request. It uses no proxy and follows no redirects, because either could return another machine's identity.
func (p *Proof) metadata(ctx context.Context, method, path, header, value string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, strings.TrimSuffix(cmp.Or(p.MetadataURL, defaultMetadata), "/")+path, nil)
	if err != nil {
		return "", fmt.Errorf("join.metadata_url: %w", err)
	}
	req.Header.Set(header, value)
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return "", fmt.Errorf("%s: %w", req.URL.Host, err)
	}
	defer resp.Body.Close() //nolint:errcheck // everything needed has been read
	data, err := httpfetch.ReadBody(resp, maxDocument)
	text := strings.TrimSpace(string(data))
	switch {
	case err != nil:
		return "", fmt.Errorf("%s: %w", req.URL.Path, err)
	case resp.StatusCode != http.StatusOK:
		return "", fmt.Errorf("%s: HTTP status %s", req.URL.Path, resp.Status)
	case text == "":
		return "", fmt.Errorf("%s: the response is empty", req.URL.Path)
	}
	return text, nil
}
