package dns

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// DefaultAddress is where the host's resolver sends queries for mesh names.
const DefaultAddress = "127.0.0.1:7453"

// maxDomain leaves room in the 255 bytes of a name for NODE.node.DATACENTER in front of a Consul domain.
const maxDomain = 100

// The values of Config.Forward.
const (
	ForwardOff        = "off"
	ForwardContainers = "containers"
	ForwardAll        = "all"
)

// Config is the dns block in agent.hcl.
type Config struct {
	// Addresses are served over UDP and TCP. Each is IP:PORT.
	Addresses []string `json:"addresses,omitempty"`
	// ContainerAddress is served in the network of each container and allocation, unless it is "off". The
	// default uses port 53, because resolv.conf can't specify a port.
	ContainerAddress string `json:"container_address,omitempty"`
	// Forward says which listeners forward queries for other names; ForwardContainers when empty.
	Forward string `json:"forward,omitempty" keyword:"lower"`
	// Recursors are the name servers to forward to, as IP or IP:PORT. When empty, they are those of the host.
	Recursors []string `json:"recursors,omitempty"`
	// ForwardClients are the CIDR ranges for which Addresses forward, in addition to the host itself.
	ForwardClients []string `json:"forward_clients,omitempty"`
	// Consul, if not nil, enables Consul's names.
	Consul *ConsulConfig `json:"consul,omitzero"`
}

// ConsulConfig is the dns.consul block in agent.hcl.
type ConsulConfig struct {
	// Domains are what Consul calls domain and alt_domain; "consul" when empty.
	Domains []string `json:"domains,omitempty"`
	// TokenFile contains the API token with which names are looked up. When empty, it is the Consul API's default token.
	TokenFile string `json:"token_file,omitempty"`
}

// WithDefaults returns a copy with all defaults.
func (c Config) WithDefaults() Config {
	if len(c.Addresses) == 0 {
		c.Addresses = []string{DefaultAddress}
	}
	c.ContainerAddress = cmp.Or(c.ContainerAddress, "127.0.0.1:53")
	c.Forward = cmp.Or(c.Forward, ForwardContainers)
	if c.Consul != nil && len(c.Consul.Domains) == 0 {
		c.Consul = &ConsulConfig{Domains: []string{"consul"}, TokenFile: c.Consul.TokenFile}
	}
	return c
}

// listensOn reports whether an address is one of Addresses.
func (c Config) listensOn(address netip.AddrPort) bool {
	return slices.ContainsFunc(c.WithDefaults().Addresses, func(text string) bool {
		own, _ := parseRecursor(text)
		return own == address
	})
}

// Validate reports every problem as catalog.FieldErrors.
func (c Config) Validate() error {
	var p catalog.Problems
	for i, text := range c.Addresses {
		at := fmt.Sprintf("addresses[%d]", i)
		switch a, err := netip.ParseAddrPort(text); {
		case err != nil || a.Port() == 0:
			p.Add(at, "invalid address %q: expected IP:PORT, such as %q", text, DefaultAddress)
		case !a.Addr().IsLoopback() && !a.Addr().IsPrivate() && !a.Addr().IsLinkLocalUnicast():
			p.Add(at, "%q would expose service names and addresses publicly: use a specific loopback, link-local or private address", text)
		case slices.Contains(c.Addresses[:i], text):
			p.Add(at, "%q is listed twice: remove one", text)
		}
	}
	if a, _ := netip.ParseAddrPort(c.WithDefaults().ContainerAddress); c.ContainerAddress != "off" && (!a.Addr().IsLoopback() || a.Port() == 0) {
		p.Add("container_address", `invalid address %q: expected a loopback address and port, such as "127.0.0.1:53", or "off"`, c.ContainerAddress)
	}
	c.validateForwarding(&p)
	if c.Consul != nil {
		p.Under("consul", c.Consul.validate())
	}
	return p.Err()
}

func (c Config) validateForwarding(p *catalog.Problems) {
	if !slices.Contains([]string{"", ForwardOff, ForwardContainers, ForwardAll}, c.Forward) {
		p.Add("forward", "invalid value %q: expected %q, %q or %q", c.Forward, ForwardContainers, ForwardAll, ForwardOff)
	}
	if len(c.Recursors) > maxRecursors {
		p.Add("recursors", "has %d entries: list at most %d", len(c.Recursors), maxRecursors)
	}
	for i, text := range c.Recursors {
		at := fmt.Sprintf("recursors[%d]", i)
		if recursor, ok := parseRecursor(text); !ok {
			p.Add(at, `invalid address %q: expected a name server's IP or IP:PORT, such as "10.0.0.2"`, text)
		} else if c.listensOn(recursor) {
			p.Add(at, "%q is this agent's own DNS address: specify another name server", text)
		}
	}
	if len(c.ForwardClients) > 0 && c.Forward != ForwardAll {
		p.Add("forward_clients", "has no effect unless the host's addresses forward queries: set forward = %q", ForwardAll)
	}
	for i, text := range c.ForwardClients {
		at := fmt.Sprintf("forward_clients[%d]", i)
		if clients, err := netip.ParsePrefix(text); err != nil || clients.Addr().Is4In6() {
			p.Add(at, `invalid range %q: expected a CIDR range, such as "172.17.0.0/16"`, text)
		} else if !isPrivateRange(clients) {
			p.Add(at, "%q would make this host an open resolver: use a private or link-local range", text)
		}
	}
}

func isPrivateRange(r netip.Prefix) bool {
	return slices.ContainsFunc([]string{"10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16", "fc00::/7", "fe80::/10"}, func(text string) bool {
		private := netip.MustParsePrefix(text)
		return private.Contains(r.Addr()) && private.Bits() <= r.Bits()
	})
}

func (c ConsulConfig) validate() error {
	var p catalog.Problems
	for i, text := range c.Domains {
		at := fmt.Sprintf("domains[%d]", i)
		switch domain := strings.ToLower(hostName(text)); {
		case domain == "" || len(domain) > maxDomain:
			p.Add(at, `invalid domain %q: expected a DNS name of at most %d characters, such as "consul"`, text, maxDomain)
		case strings.HasSuffix("."+domain, "."+apex) || strings.HasSuffix("."+domain, ".arpa."):
			p.Add(at, "%q is reserved for the mesh's own names: choose another domain", text)
		}
	}
	consul.CheckFile(&p, "token_file", c.TokenFile)
	return p.Err()
}
