//go:build integration

package connect_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/miekg/dns"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const lookupAgent = `
consul_api {
  datacenter         = %q
  default_token_file = %q
}
dns {
  addresses = ["127.0.0.1:8600"]
  forward   = "off"
  consul {}
}`

const lookupPeer = `
peer %[1]q {
  datacenter    = true
  listed_ranges = ["10.0.0.0/8"]
}
export "*" { list_to = [%[1]q] }`

// A lookup asks one host for the service api in one datacenter.
type lookup struct {
	name string
	// run returns "found", "failed", or what it got instead.
	run func() string
}

func apiLookup(host *machines.Host, datacenter string) lookup {
	dial := func(_ context.Context, _, address string) (net.Conn, error) { return host.Dial(address) }
	client := http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}, Timeout: check.Timeout}

	return lookup{host.Name + ": ?dc=" + datacenter, func() string {
		response, err := client.Get("http://127.0.0.1:8500/v1/health/service/api?dc=" + datacenter)
		if err != nil {
			return err.Error()
		}
		defer response.Body.Close() //nolint:errcheck // only read

		switch body, _ := io.ReadAll(response.Body); {
		case response.StatusCode == http.StatusInternalServerError:
			return "failed"
		case strings.Contains(string(body), "in-"+datacenter):
			return "found"
		default:
			return string(body)
		}
	}}
}

func dnsLookup(host *machines.Host, datacenter string) lookup {
	name := "api.service." + datacenter + ".consul."

	return lookup{host.Name + ": " + name, func() string {
		conn, err := host.Dial("127.0.0.1:8600")
		if err != nil {
			return err.Error()
		}
		defer conn.Close() //nolint:errcheck // nothing is left to send

		client := dns.Client{Timeout: check.Timeout}

		switch response, _, err := client.ExchangeWithConn(new(dns.Msg).SetQuestion(name, dns.TypeA), &dns.Conn{Conn: conn}); {
		case err != nil:
			return err.Error()
		case response.Rcode == dns.RcodeServerFailure:
			return "failed"
		case len(response.Answer) > 0:
			return "found"
		default:
			return dns.RcodeToString[response.Rcode]
		}
	}}
}

// awaitLookups waits until all lookups have a result, and returns how long that took.
func awaitLookups(t *testing.T, lookups []lookup, want string) time.Duration {
	t.Helper()

	return check.Within(t, check.Timeout, "lookups", func() string {
		for _, l := range lookups {
			if got := l.run(); got != want {
				return fmt.Sprintf("%s: got %s, want %s", l.name, got, want)
			}
		}
		return ""
	})
}

// keepLookingUp requires the same result from all lookups for a while.
func keepLookingUp(t *testing.T, lookups []lookup, want string, duration time.Duration) {
	t.Helper()

	for end := time.Now().Add(duration); time.Now().Before(end); <-time.After(100 * time.Millisecond) {
		for _, l := range lookups {
			started := time.Now()
			if got := l.run(); got != want {
				t.Fatalf("%s: got %s, want %s", l.name, got, want)
			}
			check.Target(t, l.name, time.Since(started), 2*time.Second)
		}
	}
}

// lookupSites are two peered datacenters. Each of home's servers has its own host, and only one of them has the stream.
type lookupSites struct {
	home, far     *meshtest.Mesh
	local, remote []lookup
}

func startLookupSites(t *testing.T, homeServers int) *lookupSites {
	t.Helper()

	s := &lookupSites{home: meshtest.Start(t, meshtest.Config{Namespaces: true, Servers: homeServers})}
	s.far = s.home.StartPeer("far")

	setUp := func(m *meshtest.Mesh, name, other string) {
		m.Apply(fmt.Sprintf(lookupPeer, other))
		token := m.Meshctl("token", "create", "--policy", "read-only")

		for i, server := range m.Servers {
			machine := m.AddMachine(fmt.Sprint(name, i))
			config := fmt.Sprintf(lookupAgent, name, machine.Write(token, 0o600, "api.token"))
			m.JoinMachine(machine, meshtest.HostConfig{Servers: []*meshtest.Server{server}, AgentHCL: config})

			listener := machine.Listen(":8080")
			t.Cleanup(func() { _ = listener.Close() })
			machine.Write(fmt.Sprintf("service \"api\" {\n port = 8080\n tags = [\"in-%s\"]\n}", name), 0o600, "services.d", "api.hcl")

			s.local = append(s.local, apiLookup(machine, name), dnsLookup(machine, name))
			s.remote = append(s.remote, apiLookup(machine, other), dnsLookup(machine, other))
		}
	}
	setUp(s.home, "home", "far")
	setUp(s.far, "far", "home")

	awaitLookups(t, s.local, "found")
	awaitLookups(t, s.remote, "found")

	return s
}

func TestLookupsAcrossACutLink(t *testing.T) {
	t.Parallel()

	s := startLookupSites(t, 3)

	var homeServers []*machines.Host
	for _, server := range s.home.Servers {
		homeServers = append(homeServers, server.Machine)
	}

	for _, cut := range check.Size([]time.Duration{3 * time.Second}, []time.Duration{0, 2 * time.Second, 5 * time.Second, time.Minute}) {
		s.home.Partition(s.far.Servers[0].Machine, homeServers...)
		failed := awaitLookups(t, s.remote, "failed")

		keepLookingUp(t, s.remote, "failed", cut/2)
		keepLookingUp(t, s.local, "found", cut/2)

		s.home.Heal()
		recovered := awaitLookups(t, s.remote, "found")

		t.Logf("lookups failed after %s, stayed cut for %s, and recovered after %s", failed, cut, recovered)
		check.Target(t, "failing", failed, 2*time.Second)
		check.Target(t, "recovery", recovered, 5*time.Second)
	}
}

func TestLookupsAcrossASlowLink(t *testing.T) {
	t.Parallel()

	s := startLookupSites(t, 1)
	near, far := s.home.Servers[0].Machine, s.far.Servers[0].Machine
	s.home.Delay(&meshtest.Host{Machine: near}, &meshtest.Host{Machine: far}, 300*time.Millisecond)

	// A busy machine can delay heartbeats by itself, so only a full run requires that no lookup fails.
	keepLookingUp(t, s.remote, "found", check.Size(0, 5*time.Second))

	drop := func(rule string) meshtest.Filter {
		return s.home.Filter(&meshtest.Host{Machine: far}, &meshtest.Host{Machine: near}, rule)
	}

	lossy := drop("numgen inc mod 20 0 counter drop")
	keepLookingUp(t, s.remote, "found", check.Size(0, 20*time.Second))
	lossy.Remove()

	cut := drop("drop")
	failed := awaitLookups(t, s.remote[:2], "failed")
	keepLookingUp(t, s.remote[:2], "failed", check.Size(time.Second, 10*time.Second))
	cut.Remove()
	recovered := awaitLookups(t, s.remote, "found")

	t.Logf("lookups failed after %s, and recovered after %s", failed, recovered)
	check.Target(t, "failing", failed, 2*time.Second)
	check.Target(t, "recovery", recovered, 5*time.Second)
}
