package attest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/internal/rejection"
)

// maxAllocations bounds the list of one namespace, in bytes: about 50,000 allocations.
const maxAllocations = 64 << 20

// Nomad is a nomad entry in server.hcl: a Nomad region whose allocations may join. Its files are reread for each request, so
// they can be rotated at any time.
type Nomad struct {
	// Name identifies the region in join rules.
	Name string `json:"name"`
	// Address is the URL of its API.
	Address string `json:"address"`
	// TokenFile holds an ACL token with the read-job capability, if Nomad ACLs are enabled.
	TokenFile string `json:"token_file,omitempty"`
	// CAFile holds the roots that verify the API (default: the system roots).
	CAFile string `json:"ca_file,omitempty"`
	// CertificateFile and KeyFile hold the client certificate, if the API requires one.
	CertificateFile string `json:"certificate_file,omitempty"`
	KeyFile         string `json:"key_file,omitempty"`
}

// Nomads lists the Nomad regions configured on a server.
type Nomads []Nomad

// Validate adds any configuration errors to p. It does no I/O.
func (all Nomads) Validate(p *catalog.Problems) {
	for i, n := range all {
		at := fmt.Sprintf("nomad[%d].", i)
		if err := catalog.CheckLabel(n.Name); err != nil {
			p.Add(at+"name", "%v", err)
		} else if _, err := all[:i].Named(n.Name); err == nil {
			p.Add(at+"name", "duplicate name %q: rename one of the entries", n.Name)
		}
		if !trustedURL(n.Address) {
			p.Add(at+"address", "%q: must be https://HOST:PORT, or http://127.0.0.1:PORT for a local Nomad agent", n.Address)
		}
		if (n.CertificateFile == "") != (n.KeyFile == "") {
			p.Add(at+"key_file", "set both certificate_file and key_file, or neither")
		}
		for _, f := range n.credentials().Files() {
			if f[1] != "" && !filepath.IsAbs(f[1]) {
				p.Add(at+f[0], "%q must be an absolute path", f[1])
			}
		}
	}
}

// trustedURL reports whether address is safe from on-path impersonation.
func trustedURL(address string) bool {
	u, err := url.Parse(address)
	if err != nil || u.Host == "" || u.User != nil || strings.ContainsAny(address, "?#") {
		return false
	}
	ip, _ := netip.ParseAddr(u.Hostname())
	return u.Scheme == "https" || u.Scheme == "http" && ip.IsLoopback()
}

// Named returns an entry by its name.
func (all Nomads) Named(name string) (Nomad, error) {
	i := slices.IndexFunc(all, func(n Nomad) bool { return n.Name == name })
	if i < 0 {
		return Nomad{}, fmt.Errorf("%w: this server's configuration has no nomad entry named %q", ErrIssuerUnavailable, name)
	}
	return all[i], nil
}

// ForLogin is like Named, but the empty name means the Nomad agent on this server's host, without ACLs or TLS.
func (all Nomads) ForLogin(name string) (Nomad, error) {
	if name == "" {
		return Nomad{Name: "on this host", Address: "http://127.0.0.1:4646"}, nil
	}
	return all.Named(name)
}

// An Allocation is an entry in Nomad's allocation list.
type Allocation struct {
	ID, NodeID, NodeName, TaskGroup string
	DesiredStatus, ClientStatus     string
}

// Stopping reports whether the allocation's tasks were told to stop. They may still be running.
func (a Allocation) Stopping() bool { return a.DesiredStatus == "stop" || a.DesiredStatus == "evict" }

// Ended reports whether the allocation will never run again. An allocation whose client is merely disconnected has not ended.
func (a Allocation) Ended() bool {
	return slices.Contains([]string{"complete", "failed", "lost"}, a.ClientStatus)
}

// Nomad verifies a workload identity. It also asks Nomad whether the allocation is running, because the identity alone stays valid until it
// expires.
func (c *Checker) Nomad(ctx context.Context, rule catalog.NomadProof, clusters Nomads, token string) (Verified, error) {
	cluster, err := clusters.Named(rule.Cluster)
	if err != nil {
		return Verified{}, err
	}
	return c.nomad(ctx, rule, cluster, token, maxLife)
}

// NomadLogin is like Nomad, for a rule that issues tokens. It accepts identities of any lifetime, because they are already configured for
// Consul, and are useless once their allocation has stopped.
func (c *Checker) NomadLogin(ctx context.Context, rule catalog.NomadProof, clusters Nomads, token string) (Verified, error) {
	cluster, err := clusters.ForLogin(rule.Cluster)
	if err != nil {
		return Verified{}, err
	}
	return c.nomad(ctx, rule, cluster, token, anyLife)
}

func (c *Checker) nomad(ctx context.Context, rule catalog.NomadProof, cluster Nomad, token string, longest time.Duration) (Verified, error) {
	payload, err := c.payload(ctx, source{nomad: cluster}, token)
	if err != nil {
		return Verified{}, err
	}
	v, err := c.read(catalog.JWTProof{Audience: rule.Audience, Issuer: rule.Issuer}, token, payload, longest)
	if err != nil {
		return Verified{}, err
	}
	v.Namespace, v.Allocation = only(v.Claims, "nomad_namespace"), only(v.Claims, "nomad_allocation_id")
	if v.Namespace == "" || v.Allocation == "" {
		return Verified{}, errors.New("the token is not a workload identity: it has no allocation ID")
	}
	found, _, err := cluster.Allocations(ctx, v.Namespace, v.Allocation)
	a, known := found[v.Allocation]
	switch {
	case err != nil:
		return Verified{}, err
	case !known:
		return Verified{}, fmt.Errorf("allocation %s no longer exists in Nomad", v.Allocation)
	case a.Stopping() || a.Ended():
		return Verified{}, fmt.Errorf("allocation %s is stopped (desired: %s, status: %s)", a.ID, a.DesiredStatus, a.ClientStatus)
	}
	v.Claims["nomad_node_id"], v.Claims["nomad_node_name"], v.Claims["nomad_group"] = []string{a.NodeID}, []string{a.NodeName}, []string{a.TaskGroup}
	v.ID, v.Machine = "nomad allocation "+cluster.Name+"/"+a.ID, true
	return v, nil
}

// Allocations returns a namespace's allocations whose IDs start with prefix, keyed by ID, and an index that changes whenever any allocation
// does. Errors wrap ErrIssuerUnavailable.
//
// It uses the list endpoint even for a single allocation, because the single-allocation endpoint reports "not found" to a token that lacks
// permission.
func (n Nomad) Allocations(ctx context.Context, namespace, prefix string) (byID map[string]Allocation, index string, err error) {
	query := url.Values{"namespace": {namespace}, "prefix": {prefix}, "task_states": {"false"}}
	data, header, err := n.get(ctx, "/v1/allocations?"+query.Encode(), maxAllocations)
	var list []Allocation
	if err == nil {
		err = json.Unmarshal(data, &list)
	}
	if index = header.Get("X-Nomad-Index"); err == nil && index == "" {
		err = errors.New("the response is not from Nomad: it has no X-Nomad-Index header")
	} else if err == nil && index == "0" {
		err = errors.New("the Nomad client responded without asking its servers, as it does while it shuts down")
	}
	if status, ok := errors.AsType[*httpfetch.StatusError](err); ok && status.Code == http.StatusForbidden {
		err = fmt.Errorf("%w: token_file in the server's configuration must contain a token with read-job in that namespace", err)
	}
	if err != nil {
		return nil, "", fmt.Errorf("%w: list allocations from Nomad %s in namespace %s: %w", ErrIssuerUnavailable, n.Name, namespace, err)
	}
	byID = make(map[string]Allocation, len(list))
	for _, a := range list {
		byID[a.ID] = a
	}
	return byID, index, nil
}

// CheckCredentials returns a rejection.Error if Nomad rejects the certificate, or doesn't let the token read jobs in
// any namespace.
func (n Nomad) CheckCredentials(ctx context.Context) error {
	_, _, err := n.get(ctx, "/v1/allocations?namespace=*&prefix=00000000-0000-0000-0000-000000000000", maxAllocations)

	held := rejection.Client{
		Verifier: "Nomad " + n.Name, Block: "nomad", TokenFile: n.TokenFile, CertificateFile: n.CertificateFile,
		Needs: "the read-job capability",
	}
	if status, ok := errors.AsType[*httpfetch.StatusError](err); ok {
		return held.Classify(err, status.Code)
	}

	return held.Classify(err, 0)
}

func (n Nomad) get(ctx context.Context, path string, limit int64) ([]byte, http.Header, error) {
	header, config, err := n.credentials().Load()
	if err != nil {
		return nil, nil, err
	}
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: config, TLSHandshakeTimeout: fetchTimeout, DisableKeepAlives: true}
	return get(ctx, strings.TrimSuffix(n.Address, "/")+path, transport, header, limit)
}

func (n Nomad) credentials() nomad.Credentials {
	return nomad.Credentials{TokenFile: n.TokenFile, CAFile: n.CAFile, CertificateFile: n.CertificateFile, KeyFile: n.KeyFile, AllowEmptyToken: true}
}
