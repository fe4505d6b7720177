package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/netns"
)

// table is separate from the agent's table, which the agent replaces and removes. agent/capture checks for it and its dns chain.
const table = "inet meshd_guard"

// dnsChains redirects queries for one name server to a port on loopback. Other name servers must stay reachable, because the agent
// forwards queries from this network. It does so only for clients with a loopback address. While the agent restarts, a query gets no
// ICMP error, so the resolver retries it instead of failing at once.
const dnsChains = `chain dns {
type nat hook output priority -120; policy accept;
ip daddr %[1]s meta l4proto { tcp, udp } th dport 53 redirect to :%[2]d
}
chain dns_source {
type nat hook postrouting priority 80; policy accept;
ip daddr 127.0.0.1 ct original ip daddr %[1]s snat ip to 127.0.0.1
}
chain dns_closed {
type filter hook output priority filter; policy accept;
icmp type destination-unreachable ct original ip daddr %[1]s drop
}
`

// settings is the part of Nomad's argument that the plugin needs.
type settings struct {
	// ConsulDNSIP is the allocation's name server. It is empty with no_dns, or if the agent reported none.
	ConsulDNSIP   netip.Addr
	ConsulDNSPort int
	// ExcludeInboundPorts are the job's exclusions, its static ports and the listener ports of its exposed paths.
	ExcludeInboundPorts []string
}

// rules returns the nft script for CNI_ARGS. It returns "" for a group without transparent_proxy on a custom network that lists the plugin.
func rules(args string) (string, error) {
	_, text, found := strings.Cut(";"+args, ";CONSUL_IPTABLES_CONFIG=")
	if !found {
		return "", nil
	}
	var s settings
	if err := json.NewDecoder(strings.NewReader(text)).Decode(&s); err != nil { // other arguments may follow
		return "", fmt.Errorf("read CONSUL_IPTABLES_CONFIG: %w", err)
	}
	var script strings.Builder
	fmt.Fprintf(&script, "add table %[1]s\ndelete table %[1]s\ntable %[1]s {\n", table)
	// The proxy and the health checks connect over loopback.
	script.WriteString("chain inbound {\ntype filter hook input priority -20; policy accept;\niif \"lo\" accept\n")
	for _, text := range s.ExcludeInboundPorts {
		port, err := strconv.ParseInt(text, 10, 32)
		if err != nil || port > 65535 {
			return "", fmt.Errorf("invalid port %q in exclude_inbound_ports: must be between 1 and 65535", text)
		}
		if port > 0 {
			fmt.Fprintf(&script, "tcp dport %d accept\n", port)
		}
	}
	script.WriteString("tcp flags & (syn | ack) == syn reject with tcp reset\n}\n")
	if s.ConsulDNSIP.Is4() {
		if s.ConsulDNSPort < 1 || s.ConsulDNSPort > 65535 {
			return "", fmt.Errorf("invalid DNS port %d: must be between 1 and 65535", s.ConsulDNSPort)
		}
		fmt.Fprintf(&script, dnsChains, s.ConsulDNSIP, s.ConsulDNSPort)
	}
	return script.String() + "}\n", nil
}

// nft runs a script as one transaction in the network namespace at path.
func nft(ctx context.Context, path, script string) error {
	network, err := netns.At(path)
	if err != nil {
		return fmt.Errorf("find the allocation's network: %w", err)
	}
	if network.Name() == "" {
		return fmt.Errorf("%s is the host's network: use network mode \"bridge\"", path)
	}
	program, err := exec.LookPath("nft")
	if err != nil {
		if program, err = exec.LookPath("/usr/sbin/nft"); err != nil {
			return errors.New("cannot close the allocation's ports without the nft command: install the nftables package")
		}
	}
	output, err := netns.In(network, exec.CommandContext(ctx, program, script).CombinedOutput) //nolint:gosec // built from parsed values
	if err != nil {
		return fmt.Errorf("nft: %w: %s", err, output)
	}
	return nil
}
