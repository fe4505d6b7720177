package consultest

import (
	"fmt"
	"syscall"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// RootToken may do everything in a Consul of this package.
const RootToken = "0e3f5b1c-7a52-4c1d-9a0e-5d6c7b8a9f01"

// DenyByDefault is the configuration that enables Consul's ACLs.
const DenyByDefault = `acl { enabled = true, default_policy = "deny" }`

// A Consul is one agent that is its own server, on the node c1.
type Consul struct {
	*api.Client
	// Address serves the HTTP API.
	Address string
	// GRPC and DNS are addresses, and Program is the path of the binary. A stand-in has none of them.
	GRPC, DNS, Program string
	// Stop kills it. Start runs it again, without any state.
	Stop, Start func()
}

// StandIn starts an in-process imitation of a recent Consul's HTTP API, which accepts only [RootToken].
func StandIn(t *testing.T) *Consul {
	t.Helper()
	t.Log("using a stand-in for Consul")

	c := &Consul{Address: At(Port())}
	c.Client = SDK(t, c.Address, RootToken)
	c.Start = func() { c.Stop = startStandIn(t, c.Address) }
	c.Start()

	return c
}

// RealConsul starts Consul with additional flags. It fails the test if Consul is missing or older than minimum.
func RealConsul(t *testing.T, minimum consulcmd.Version, flags ...string) *Consul {
	t.Helper()

	c := NewRealConsul(t, minimum, flags...)
	c.Start()

	return c
}

// NewRealConsul is like [RealConsul], but leaves the first Start to the caller.
func NewRealConsul(t *testing.T, minimum consulcmd.Version, flags ...string) *Consul {
	t.Helper()

	program := consulcmd.Require(t, minimum)
	http, grpc, dns := Port(), Port(), Port()
	config := fmt.Sprintf(`
		log_level = "warn"
		acl { tokens { initial_management = %q, agent = %[1]q } }
		ports { http = %d, grpc = %d, dns = %d, server = %d, serf_lan = %d, serf_wan = -1 }
	`, RootToken, http, grpc, dns, Port(), Port())
	flags = append([]string{"-dev", "-node", "c1", "-bind", IP(), "-client", IP(), "-hcl", config}, flags...)

	c := &Consul{Address: At(http), GRPC: At(grpc), DNS: At(dns), Program: program.Path}
	c.Client = SDK(t, c.Address, RootToken)
	c.Start = func() {
		process := Start(t, program.Path, program.AgentArgs(flags...)...)
		c.Stop = func() { process.Kill(syscall.SIGKILL) }

		Eventually(t, "1 <nil>", func() string {
			entries, _, err := c.Health().Service("consul", "", false, nil)
			return fmt.Sprint(len(entries), err)
		})
	}

	return c
}
