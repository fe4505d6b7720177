package client

import (
	"net/http"
	"strings"
)

// Matches is the response to GET /v1/search.
type Matches struct {
	// Matches is sorted best first, and lists each service once.
	Matches []Match `json:"matches"`
	// Total is the number of matches, including omitted ones.
	Total int `json:"total"`
}

// A Match is a service that matches a search.
type Match struct {
	// Service is "namespace/name".
	Service string `json:"service"`
	// Field is the matching field: "name", or an instance's "tag", "meta", "node", "id", "zone" or "address".
	Field string `json:"field"`
	Text  string `json:"text"`
}

// ExportRequest is the body of POST /v1/export.
type ExportRequest struct {
	Resources []Resource `json:"resources"`
	// Import adds Terraform's import blocks, for resources that exist.
	Import bool `json:"import,omitempty"`
}

// Exported contains the same resources in three formats.
type Exported struct {
	Meshctl   string `json:"meshctl"`
	HCL       string `json:"hcl"`
	Terraform string `json:"terraform"`
}

// A Manifest is a file of resources, the body of POST /v1/parse.
type Manifest struct {
	// Name is the file name, whose extension determines the format: .hcl, .yaml or .json.
	Name string `json:"name"`
	Text string `json:"text"`
}

// RoundTrip implements http.RoundTripper. It sends the request to the servers regardless of the request's host, and replaces
// its token with the client's.
func (c *Client) RoundTrip(req *http.Request) (*http.Response, error) {
	req = req.Clone(req.Context())
	req.URL.Scheme, req.URL.Host, _ = strings.Cut(c.base, "://")
	req.Host = ""
	req.Header.Del("Authorization")
	if !c.token.IsZero() {
		req.Header.Set("Authorization", "Bearer "+string(c.token.Reveal()))
	}
	resp, err := c.http.Transport.RoundTrip(req)
	if err != nil {
		return nil, transportError(req.Method, req.URL.Path, false, err)
	}
	if resp.StatusCode == http.StatusServiceUnavailable && c.targets.turn() {
		c.http.CloseIdleConnections() // the next request goes to another server
	}
	return resp, nil
}
