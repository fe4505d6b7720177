// Package nomad discovers services from the allocations on one Nomad client. It also pauses and fails
// the deployments whose new instances aren't ready in the mesh.
package nomad

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/internal/rejection"
)

const defaultAddress = "http://127.0.0.1:4646"

// Config is the nomad block in agent.hcl.
type Config struct {
	// Address is the API address of the Nomad client on this host: a URL, or unix:///PATH for the Task API socket.
	Address string `json:"address,omitempty"`
	// NodeID is the Nomad client's node ID. By default, it is queried from the client.
	NodeID string `json:"node_id,omitempty"`
	// TokenFile contains an ACL token or a workload identity. It is read for each call.
	TokenFile string `json:"token_file,omitempty"`
	// TLS files and server name for an https address.
	CAFile          string `json:"ca_file,omitempty"`
	CertificateFile string `json:"certificate_file,omitempty"`
	KeyFile         string `json:"key_file,omitempty"`
	ServerName      string `json:"server_name,omitempty"`
	// Namespaces maps Nomad namespaces to mesh namespaces, where their names differ.
	Namespaces map[string]string `json:"namespaces,omitempty"`
	// CgroupParent is another cgroup to look for tasks in, in addition to Nomad's default.
	CgroupParent string `json:"cgroup_parent,omitempty"`
}

// Validate reports every problem as catalog.FieldErrors.
func (c Config) Validate() error {
	var p catalog.Problems
	u, err := url.Parse(cmp.Or(c.Address, defaultAddress))
	switch {
	case err != nil || !slices.Contains([]string{"http", "https", "unix"}, u.Scheme) || (u.Host == "") != (u.Scheme == "unix") || u.Host+u.Path == "":
		p.Add("address", "invalid address %q: expected a URL such as %s, or unix:///PATH", c.Address, defaultAddress)
	case u.Scheme != "https" && c.CAFile+c.CertificateFile+c.ServerName != "":
		p.Add("address", "must use https when TLS settings are present, for example https://127.0.0.1:4646")
	}
	for _, file := range c.credentials().Files() {
		if file[1] != "" && !filepath.IsAbs(file[1]) {
			p.Add(file[0], "must be an absolute file path") // don't echo the value: it may be the token itself
		}
	}
	if (c.CertificateFile == "") != (c.KeyFile == "") {
		p.Add("key_file", "must be set together with certificate_file")
	}
	for _, name := range slices.Sorted(maps.Keys(c.Namespaces)) {
		p.Under("namespaces."+name, catalog.CheckLabel(c.Namespaces[name]))
	}
	return p.Err()
}

// api returns an API client. It rereads the credential files, because they are renewed in place.
func (c Config) api() (source.API, error) {
	header, secure, err := c.credentials().Load()
	if err != nil {
		return source.API{}, fmt.Errorf("nomad.%w", err)
	}
	secure.ServerName = c.ServerName
	dialer := &net.Dialer{Timeout: callTimeout}
	api := source.API{
		URL: strings.TrimRight(cmp.Or(c.Address, defaultAddress), "/"), Header: header,
		Transport: &http.Transport{DialContext: dialer.DialContext, TLSClientConfig: secure},
		Credentials: &rejection.Client{
			Verifier: "Nomad", Block: "nomad", TokenFile: c.TokenFile, CertificateFile: c.CertificateFile,
			Needs: "read access to the agent, nodes and jobs",
		},
	}
	if socket, ok := strings.CutPrefix(c.Address, "unix://"); ok {
		api.URL = "http://nomad"
		api.Transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return dialer.DialContext(ctx, "unix", socket)
		}
	}
	return api, nil
}

// credentials returns the configured credential files. Loading them fails if the token file is empty: without a
// token, Nomad might omit the allocations that only the token can read.
func (c Config) credentials() nomad.Credentials {
	return nomad.Credentials{TokenFile: c.TokenFile, CAFile: c.CAFile, CertificateFile: c.CertificateFile, KeyFile: c.KeyFile}
}
