package consulapi

import (
	"cmp"
	"net/netip"

	"github.com/meshd/meshd/agent/consul/consulkv"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Config is the consul_api block in agent.hcl.
type Config struct {
	// Address is IP:PORT; consul.DefaultAddress when empty.
	Address string `json:"address,omitempty"`
	// Datacenter is this datacenter's name; clients see "dc1" when it is empty. See source.Site for its effect on upstreams.
	Datacenter string `json:"datacenter,omitempty"`
	// DefaultTokenFile contains the token for requests that have none. It is read on every request. On a Nomad client,
	// such requests can only read, and this token gets no private keys.
	DefaultTokenFile string `json:"default_token_file,omitempty"`
	// CertificateFile and KeyFile enable HTTPS. They are read for each connection.
	CertificateFile string `json:"certificate_file,omitempty"`
	KeyFile         string `json:"key_file,omitempty"`
	// PlainText allows HTTP on an address that is not loopback.
	PlainText bool `json:"plain_text,omitzero"`
	// ConnectByDefault lets Traefik call the host's services even if they have no consulcatalog.connect tag.
	ConnectByDefault bool `json:"connect_by_default,omitzero"`
	// ConnectClients lists the services in allocations and containers whose keys are released to tokens that can write them.
	ConnectClients []string `json:"connect_clients,omitempty"`
	// KV, if not nil, is the Consul cluster to which KV and session requests are forwarded.
	KV *consulkv.Config `json:"kv,omitzero"`
}

// WithDefaults returns a copy with all defaults.
func (c Config) WithDefaults() Config {
	c.Address, c.Datacenter = cmp.Or(c.Address, consul.DefaultAddress), cmp.Or(c.Datacenter, "dc1")
	return c
}

// Validate reports every problem as catalog.FieldErrors.
func (c Config) Validate() error {
	var p catalog.Problems
	c = c.WithDefaults()
	if at, err := netip.ParseAddrPort(c.Address); err != nil || at.Port() == 0 {
		p.Add("address", "invalid address %q: expected IP:PORT, such as %q", c.Address, consul.DefaultAddress)
	} else if !at.Addr().IsLoopback() && c.CertificateFile == "" && !c.PlainText {
		p.Add("address", "%q is not a loopback address, so tokens and keys would be sent unencrypted: set certificate_file and key_file, or plain_text = true", c.Address)
	}
	p.Zone("datacenter", c.Datacenter)
	consul.CheckFile(&p, "default_token_file", c.DefaultTokenFile)
	consul.CheckKeyPair(&p, c.CertificateFile, c.KeyFile)
	for _, service := range c.ConnectClients {
		if _, err := catalog.ParseName(service); err != nil {
			p.Add("connect_clients", "%v", err)
		}
	}
	if c.KV != nil {
		p.Under("kv", c.KV.Validate(c.Address))
	}
	return p.Err()
}
