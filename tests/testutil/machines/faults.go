package machines

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

// faultsTable is where the packets between two hosts pass, on the bridge. What it
// drops vanishes without a word.
const faultsTable = `
table bridge faults {
	chain forward {
		type filter hook forward priority 0;
	}
}
`

// Drop lets the given share of the packets from one host to the other vanish, in
// percent from 1 to 100, beside what is dropped already.
func (n *Network) Drop(t *testing.T, percent int, from, to *Host) {
	t.Helper()
	rule := fmt.Sprintf("ip saddr %s ip daddr %s ", from.Address, to.Address)
	if percent < 100 {
		rule += fmt.Sprintf("numgen random mod 100 < %d ", percent)
	}
	n.nft(t, faultsTable+"add rule bridge faults forward "+rule+"drop\n")
}

// Cut drops all packets between two groups of hosts. It takes effect for all of them at once.
func (n *Network) Cut(t *testing.T, some, others []*Host) {
	t.Helper()

	const rule = "add rule bridge faults forward ip saddr %s ip daddr %s drop\n"

	var rules strings.Builder
	for _, a := range some {
		for _, b := range others {
			fmt.Fprintf(&rules, rule, a.Address, b.Address)
			fmt.Fprintf(&rules, rule, b.Address, a.Address)
		}
	}
	n.nft(t, faultsTable+rules.String())
}

// Heal ends all that Drop and Cut did.
func (n *Network) Heal(t *testing.T) {
	t.Helper()
	n.nft(t, faultsTable+"flush chain bridge faults forward\n")
}

func (n *Network) nft(t *testing.T, rules string) {
	t.Helper()
	args := []string{"-f", "-"}
	cmd := exec.Command("nft", args...)
	if n.Bridge != "" {
		cmd = exec.Command("ip", append([]string{"netns", "exec", n.Bridge, "nft"}, args...)...)
	}
	cmd.Stdin = strings.NewReader(rules)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("nft: %v\n%s%s", err, rules, out)
	}
}

// Limit bounds what the host sends and what it is sent, each to a rate as tc(8)
// spells it, such as 1mbit.
func (n *Network) Limit(t *testing.T, h *Host, rate string) {
	t.Helper()
	run(t, "tc", append([]string{"-n", h.Namespace, "qdisc", "replace", "dev", "eth0"}, tokenBucket(rate)...)...)
	n.LimitInbound(t, h, rate)
}

// LimitInbound limits only the traffic to the host. The result reports whether any packet has had to wait.
//
// The queue is on the bridge, so no sender sees its drops. Linux abandons handshakes and connections
// within seconds if the sender's own queue drops their packets.
func (n *Network) LimitInbound(t *testing.T, h *Host, rate string) (queued func() bool) {
	t.Helper()
	run(t, "tc", append(n.on("qdisc", "replace", "dev", h.Port), tokenBucket(rate)...)...)

	return func() bool {
		statistics, err := exec.Command("tc", n.on("-s", "qdisc", "show", "dev", h.Port)...).CombinedOutput()
		if err != nil {
			t.Fatalf("tc: %v\n%s", err, statistics)
		}
		return !strings.Contains(string(statistics), "overlimits 0 ")
	}
}

func tokenBucket(rate string) []string {
	return []string{"root", "tbf", "rate", rate, "burst", "16kb", "latency", "300ms"}
}

// Unlimit ends what Limit did.
func (n *Network) Unlimit(t *testing.T, h *Host) {
	t.Helper()
	run(t, "tc", "-n", h.Namespace, "qdisc", "del", "dev", "eth0", "root")
	run(t, "tc", n.on("qdisc", "del", "dev", h.Port, "root")...)
}
