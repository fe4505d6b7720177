//go:build integration

package connect_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// The rules that wg-quick uses for a default route. Table 100 stands in for its tunnel.
const (
	wgQuickUp   = "ip rule add not fwmark 51820 table 100; ip rule add table main suppress_prefixlength 0"
	wgQuickDown = "ip rule delete not fwmark 51820 table 100; ip rule delete table main suppress_prefixlength 0"
)

// TestOtherProgramsIPRules adds rules ahead of capture's while real agents run, and then downgrades one.
func TestOtherProgramsIPRules(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	host := r.destination
	shell := func(script string) { host.Run("sh", "-ec", script) }
	awaitServed := func() { r.await(r.as(allowedUser), r.at(tcpPort), served) }
	ipRules := func() string { return host.Machine.Run("ip", "rule").Stdout }
	stopWatching := r.watchForLeaks()

	sourceRule := fmt.Sprintf("from %s table 100", host.Machine.Address)
	shell("ip route add default dev eth0 table 100; ip rule add " + sourceRule)
	check.Eventually(t, "the rules move", func() bool { return !strings.Contains(ipRules(), "\n74") })
	awaitServed()

	moved := ipRules()
	awaitMoved := func() {
		check.Eventually(t, "the rules are just ahead of the source rule", func() bool { return ipRules() == moved })
	}

	for range 3 {
		for _, both := range []*meshtest.Host{host, r.caller} {
			both.Run("sh", "-ec", "ip route replace default dev eth0 table 100; "+wgQuickUp)
		}

		awaitServed()
		r.caller.Run("sh", "-ec", wgQuickDown)
		shell(wgQuickDown)
		awaitMoved()
	}

	alerted := func() bool {
		alerts := strings.Join(strings.Fields(r.Servers[0].Meshctl("alerts").Stdout), " ")
		return strings.Contains(alerts, "assign a priority above 747 to IPv4 rule 100 (lookup 100)")
	}

	shell("ip rule add pref 100 " + sourceRule)
	check.Eventually(t, "an alert names the rule at the floor", alerted)
	shell("ip rule add pref 748 " + sourceRule + "; ip rule delete pref 100")
	awaitServed()
	check.Eventually(t, "the alert ends", func() bool { return !alerted() })
	shell("ip rule delete pref 748")

	stopCalling := r.keepCalling(r.as(allowedUser), r.at(tcpPort), isServed)
	for _, release := range []programs.Release{programs.Latest(), meshtest.Checkout()} {
		host.Agent.Upgrade(release)
		awaitMoved()
	}
	stopCalling()
	stopWatching()

	host.Meshctl("capture", "off")

	if left := ipRules(); strings.Contains(left, "proto 109") || !strings.Contains(left, "lookup 100") {
		t.Errorf("want only the other programs' rules, got:\n%s", left)
	}
}
