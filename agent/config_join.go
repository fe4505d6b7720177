package agent

import (
	"net/url"
	"path/filepath"
	"slices"

	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
)

// Join is the join block in agent.hcl.
type Join struct {
	// TokenFile is read once, and deleted when the host has joined.
	TokenFile string `json:"token_file,omitempty"`
	// Rule is the join rule that admits this host if there is no token. It requires Roots, the server
	// addresses, and one of JWTFile, Cloud, or a certificate and its key.
	Rule string `json:"rule,omitempty"`
	// Roots is the hash of the mesh's root certificates, as printed by meshd server fingerprint.
	Roots string `json:"roots,omitempty"`
	// JWTFile contains a JWT that the platform issued for this host.
	JWTFile string `json:"jwt_file,omitempty"`
	// CertificateFile and KeyFile are a PEM certificate issued by an external CA, and its key.
	CertificateFile string `json:"certificate_file,omitempty"`
	KeyFile         string `json:"key_file,omitempty"`
	// Cloud is aws, gcp or azure. The host presents the identity document from that cloud's metadata
	// service. MetadataURL overrides the service's usual address.
	Cloud       string `json:"cloud,omitempty" keyword:"lower"`
	MetadataURL string `json:"metadata_url,omitempty"`
	// Rejoin makes a host attest again after its node is deleted. It is for hosts that can't be given a join token.
	Rejoin bool `json:"rejoin,omitzero"`
	// Task, if not nil, is the ECS task that vouches for the host.
	Task join.Task `json:"-"`
}

// proof returns the attestation that the host presents instead of a token, or nil if it has none.
func (j Join) proof() *join.Proof {
	if j.Rule == "" {
		return nil
	}
	roots, _ := ca.ParseHash(j.Roots) // already checked by Validate
	return &join.Proof{Rule: j.Rule, Roots: roots, JWTFile: j.JWTFile, CertificateFile: j.CertificateFile, KeyFile: j.KeyFile, Cloud: j.Cloud, MetadataURL: j.MetadataURL, Task: j.Task}
}

// validate adds the block's problems to p. servers indicates whether any servers are configured.
func (j Join) validate(p *catalog.Problems, servers bool) {
	if j.Rule == "" {
		if j != (Join{TokenFile: j.TokenFile}) {
			p.Add("join.rule", "missing: specify the name of the join rule that admits this host")
		}
		return
	}
	if err := catalog.CheckLabel(j.Rule); err != nil {
		p.Add("join.rule", "%v", err)
	}
	if _, err := ca.ParseHash(j.Roots); err != nil {
		p.Add("join.roots", "%v: use the output of `meshd server fingerprint` on a server", err)
	}
	if !servers {
		p.Add("servers", "missing: server addresses are required when joining with a join rule")
	}
	proofs := slices.DeleteFunc([]string{j.JWTFile, j.CertificateFile, j.Cloud}, func(s string) bool { return s == "" })
	if len(proofs) != 1 && j.Task == nil || (j.CertificateFile == "") != (j.KeyFile == "") {
		p.Add("join", "set exactly one of cloud, jwt_file, or certificate_file with key_file, as required by the join rule")
	}
	if !slices.Contains([]string{"", join.AWS, join.GCP, join.Azure}, j.Cloud) {
		p.Add("join.cloud", "unknown cloud %q: must be aws, gcp or azure", j.Cloud)
	}
	switch u, err := url.Parse(j.MetadataURL); {
	case j.MetadataURL == "":
	case j.Cloud == "":
		p.Add("join.metadata_url", "requires join.cloud: set join.cloud or remove this setting")
	case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" || u.RawQuery != "":
		p.Add("join.metadata_url", "invalid URL %q: expected http://HOST or http://HOST:PORT", j.MetadataURL)
	}
	for _, f := range [][2]string{{"jwt_file", j.JWTFile}, {"certificate_file", j.CertificateFile}, {"key_file", j.KeyFile}} {
		if f[1] != "" && !filepath.IsAbs(f[1]) {
			p.Add("join."+f[0], "%q must be an absolute path", f[1])
		}
	}
}
