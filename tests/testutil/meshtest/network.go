package meshtest

import (
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/testutil/machines"
)

const filterTable = `
table ip meshtest {
	chain input {
		type filter hook input priority 0
		ip saddr != %s accept
		%s
	}
}
`

var nonzeroCounter = regexp.MustCompile(`counter packets [1-9]`)

// Filter is a set of firewall rules on one host.
type Filter struct{ host *Host }

// Filter applies nftables rules, such as "counter drop", to the packets that one host receives from
// another. A host can have one filter at a time. It needs namespaces.
func (m *Mesh) Filter(from, to *Host, rules ...string) Filter {
	m.t.Helper()
	m.requireNamespaces()

	table := fmt.Sprintf(filterTable, from.Machine.Address, strings.Join(rules, "\n"))
	to.Run("nft", "-f", to.Machine.Write(table, 0o600, "filter.nft"))
	return Filter{host: to}
}

// Matched reports whether a packet has matched one of the rules that have a counter.
func (f Filter) Matched() bool {
	f.host.Machine.T.Helper()
	return nonzeroCounter.MatchString(f.host.Run("nft", "list table ip meshtest"))
}

// Remove deletes the rules.
func (f Filter) Remove() {
	f.host.Machine.T.Helper()
	f.host.Run("nft", "delete table ip meshtest")
}

// Delay reroutes the traffic between two hosts, including open connections, over a link with the
// given round-trip time. It lasts until the test ends, and needs namespaces.
func (m *Mesh) Delay(a, b *Host, roundTrip time.Duration) {
	m.t.Helper()
	m.requireNamespaces()

	machines.LongCable(a.Machine, b.Machine, "wan", roundTrip/2)
	a.Run("ip", "link", "set", "wan", "up")
	b.Run("ip", "link", "set", "wan", "up")

	a.Run("ip", "route", "replace", b.Machine.Address, "dev", "wan", "src", a.Machine.Address)
	b.Run("ip", "route", "replace", a.Machine.Address, "dev", "wan", "src", b.Machine.Address)
}

// Throttle limits the traffic to a host to a rate such as "8mbit". It lasts until the test ends, and
// needs namespaces. The result reports whether any packet has had to wait.
func (m *Mesh) Throttle(host *Host, rate string) (queued func() bool) {
	m.t.Helper()
	m.requireNamespaces()
	return m.network.LimitInbound(m.t, host.Machine, rate)
}
