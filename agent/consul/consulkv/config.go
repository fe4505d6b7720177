package consulkv

import (
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Config is the consul_api.kv block in agent.hcl.
type Config struct {
	consul.Connection
	// Servers replaces Address with several addresses, of which one is used until it fails.
	Servers []string `json:"servers,omitempty"`
	// AgentTokenFile contains the Consul token with which the agent registers its node and renews sessions. It is read for every call,
	// and never used for a client's request.
	AgentTokenFile string `json:"agent_token_file,omitempty"`
}

// connections returns the settings for each address.
func (c Config) connections() []consul.Connection {
	if len(c.Servers) == 0 {
		return []consul.Connection{c.Connection}
	}
	all := make([]consul.Connection, len(c.Servers))
	for i, address := range c.Servers {
		all[i] = c.Connection
		all[i].Address = address
	}
	return all
}

// Validate reports every problem as catalog.FieldErrors. own is the address of the agent's Consul API.
func (c Config) Validate(own string) error {
	var p catalog.Problems
	switch {
	case c.Servers != nil && len(c.Servers) == 0:
		p.Add("servers", "is empty: list the HTTP addresses of Consul's servers, such as \"10.0.1.5:8500\"")
	case c.Servers != nil && c.Address != "":
		p.Add("address", "can't be combined with servers: remove one of them")
	}
	for i, to := range c.connections() {
		field := "address"
		if len(c.Servers) > 0 {
			field = fmt.Sprintf("servers[%d]", i)
		}
		for _, problem := range catalog.FieldErrors(to.Validate()) {
			if problem.Field == "address" {
				p.Add(field, "%s", problem.Problem)
			} else if i == 0 {
				p.Add(problem.Field, "%s", problem.Problem)
			}
		}
		if to.URL().Host == own {
			p.Add(field, "points to this API itself: specify the address of a Consul agent")
		}
	}
	if c.TokenFile != "" {
		p.Add("token_file", "is not allowed because it would grant its permissions to every caller: remove it; each request is forwarded with its own token")
	}
	consul.CheckFile(&p, "agent_token_file", c.AgentTokenFile)
	return p.Err()
}
