package agent

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/internal/clockskew"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
)

// hostChecks collects the results of testing what the mesh needs from its host. The zero value is ready to use. It is
// safe for concurrent use.
type hostChecks struct {
	clock clockskew.Monitor

	mu         sync.Mutex
	meshNames  dns.TestResult
	forwarding map[*dns.Listener]dns.TestResult
}

// resolverPart returns the part that tests the host's resolver.
func (c *hostChecks) resolverPart(cfg *dns.Config) part {
	return func(ctx context.Context) error {
		dns.NewResolverTest(cfg).Run(ctx, func(result dns.TestResult) {
			c.mu.Lock()
			defer c.mu.Unlock()

			c.meshNames = result
		})

		return nil
	}
}

// setForwarding records a listener's result. The zero result removes the listener.
func (c *hostChecks) setForwarding(listener *dns.Listener, result dns.TestResult) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if result == (dns.TestResult{}) {
		delete(c.forwarding, listener)
		return
	}

	if c.forwarding == nil {
		c.forwarding = map[*dns.Listener]dns.TestResult{}
	}

	c.forwarding[listener] = result
}

// passed returns the checks for which there is current evidence.
func (c *hostChecks) passed() client.HostChecks {
	c.mu.Lock()
	defer c.mu.Unlock()

	forwards := len(c.forwarding) > 0
	for _, result := range c.forwarding {
		forwards = forwards && result.Passed
	}

	return client.HostChecks{Clock: c.clock.Passed(), MeshNames: c.meshNames.Passed, DNSForwarding: forwards}
}

// heartbeat implements view.Config.Heartbeat.
func (c *hostChecks) heartbeat() *meshpb.Heartbeat {
	passed := c.passed()

	return &meshpb.Heartbeat{
		ClockOk: passed.Clock, MeshNamesOk: passed.MeshNames, DnsForwardingOk: passed.DNSForwarding,
	}
}

// warnings returns a problem for each check that fails.
func (c *hostChecks) warnings() []catalog.Problem {
	c.mu.Lock()
	defer c.mu.Unlock()

	all := problems.List(c.clock.Problems())

	if c.meshNames.Failure != "" {
		all = append(all, dnsWarning("host-resolver", "", c.meshNames))
	}

	// Containers usually fail for the same reason, so one example is enough.
	var failing []catalog.Problem

	for listener, result := range c.forwarding {
		if result.Failure != "" {
			prefix := "cannot forward DNS queries for " + listener.Origin() + ": "
			failing = append(failing, dnsWarning("forwarding", prefix, result))
		}
	}

	if len(failing) > 0 {
		// The empty subject sorts first, so a failure that may be intended never hides one that raises an alert.
		all = append(all, slices.MinFunc(failing, func(a, b catalog.Problem) int {
			return cmp.Or(cmp.Compare(a.Subject, b.Subject), cmp.Compare(a.Text, b.Text))
		}))
	}

	return all
}

// dnsWarning returns the problem for a failed DNS test.
func dnsWarning(kind catalog.ProblemKind, prefix string, result dns.TestResult) catalog.Problem {
	problem := catalog.Problem{
		Code: catalog.ProblemDNS, Kind: kind, Severity: catalog.SeverityWarning, Text: prefix + result.Failure,
	}
	if result.MayBeIntended {
		problem.Subject, problem.Advisory = "never-worked", true // the host may not use what was tested
	}

	return problem
}
