package observe

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/proxy/synhold"
)

// TableName is the name of the nftables table.
const TableName = "meshd_observe"

const (
	// rateLimit applies separately to each class of SYNs, so that a flood from the internet can't hide internal callers.
	rateLimit = "limit rate 10000/second burst 10000 packets"
	// maxCgroupDepth is the deepest level at which cgroups are distinguished.
	maxCgroupDepth = 8

	// followUpLimit applies to the packets that follow a SYN of any class.
	followUpLimit = "limit rate 40000/second burst 40000 packets"

	synOnly    = "tcp flags & (syn | ack) == syn"
	synAck     = "tcp flags & (syn | ack) == syn | ack"
	anySYN     = "tcp flags & syn == syn"
	finOrReset = "tcp flags & (fin | rst) != 0"

	// skipData comes first in a chain, so that the packets of an established connection pass only one rule.
	skipData = "tcp flags & (fin | syn | rst) == 0 accept"
)

// hook identifies the rule that logged a packet. It is the log prefix.
type hook byte

const (
	hookOutput     hook = 'o' // from a local socket, before NAT
	hookCgroup     hook = 'c' // like hookOutput, with the hash of the socket's cgroup as the mark
	hookTranslated hook = 't' // the same packet after capture has redirected it
	hookPushedBack hook = 'p' // like hookTranslated, for a SYN that capture drops because its destination is overloaded
	hookSent       hook = 's' // a captured SYN that has passed the output firewall
	hookLooped     hook = 'l' // the same packet on lo, after its cgroup's filter
	hookDelivered  hook = 'd' // the same packet after the input firewall
	hookInput      hook = 'i' // to a local address, before NAT
	hookForward    hook = 'f' // from a container
	hookAccepted   hook = 'a' // a SYN-ACK that has passed the firewall, with the addresses that the client uses
	hookClosing    hook = 'e' // a FIN or a reset, before NAT
	hookOverflow   hook = 'x' // over the rate limit
)

// ruleset writes the table's chains. They only log: they have no verdict but accept, use no connection tracking, and
// have no state that could make a saved ruleset invalid.
type ruleset struct {
	host    *host
	group   uint16
	cgroups bool
}

func (r ruleset) String() string {
	syn := synOnly
	if !r.host.discover {
		syn += " tcp dport " + portSet(r.host.protectedPorts()) + " fib daddr type local"
	}

	outbound := syn
	if r.host.ProxyUser != 0 {
		outbound += fmt.Sprintf(" meta skuid != %d", r.host.ProxyUser)
	}

	overflow := r.logOverflow()
	inbound := rateLimit + " " + r.log(hookInput) + " accept"

	chains := []string{
		chain("identify", r.identify()...),
		chain("outbound", rateLimit+" goto identify", overflow),
		chain("internal", inbound, overflow),
		chain("external", inbound, overflow),
		chain("forwarded", rateLimit+" "+r.log(hookForward)+" accept", overflow),
		chain("inbound", r.inbound()...),
		chain("accepted", followUpLimit+" "+r.log(hookAccepted)+" accept", overflow),
		chain("closing", r.closing()...),
		chain("looped", r.traceCaptured(hookLooped)...),
		chain("leaving", r.leaving()...),
		// Destination NAT runs at priority -100, and source NAT at 100.
		chain("output", r.output(outbound)...),
		chain("prerouting", r.prerouting(syn)...),
		chain("postrouting", "type filter hook postrouting priority 500; policy accept;", anySYN+" goto leaving"),
	}

	if r.host.discover {
		// This is loaded even while capture is off, so that the first captured connection is recognized.
		// Its limit is higher, because a missing message would make a captured connection look direct.
		translated := " " + followUpLimit + " " + r.log(hookTranslated)
		pushedBack := outbound + " meta priority " + capture.PushedBack
		chains = append(chains, chain("translated",
			"type filter hook output priority -90; policy accept;",
			skipData,
			skipResent(),
			pushedBack+" "+followUpLimit+" "+r.log(hookPushedBack),
			pushedBack+" accept",
			outbound+" ip daddr 127.0.0.1"+translated,
			outbound+" ip6 daddr ::1"+translated,
		))

		arriving := append(r.traceCaptured(hookDelivered), synAck+` iif != "lo" goto accepted`)
		chains = append(chains,
			chain("arriving", arriving...),
			chain("input", "type filter hook input priority 500; policy accept;", anySYN+" goto arriving"),
		)
	}

	return strings.Join(chains, "")
}

func (r ruleset) output(syn string) []string {
	rules := []string{"type filter hook output priority -170; policy accept;", skipData, skipResent(), syn + " goto outbound"}
	if r.host.ProxyUser != 0 {
		rules = append(rules, fmt.Sprintf("meta skuid %d accept", r.host.ProxyUser))
	}

	return append(rules, finOrReset+" goto closing")
}

func (r ruleset) prerouting(syn string) []string {
	rules := []string{
		"type filter hook prerouting priority -170; policy accept;",
		skipData,
		`iif "lo" goto looped`,
		syn + " goto inbound",
		finOrReset + " fib daddr type local goto closing",
	}
	for _, match := range r.containerInterfaces("iifname") {
		rules = append(rules, finOrReset+" "+match+"goto closing")
	}

	return rules
}

// traceCaptured logs the SYNs that are on their way to the proxy. A missing message would make one look dropped,
// so the rules report their overflows.
func (r ruleset) traceCaptured(prefix hook) (rules []string) {
	ports := r.host.CapturePorts
	if !r.host.discover || ports.First == 0 {
		return nil
	}

	rules = append(rules, "meta l4proto != tcp accept")

	for _, loopback := range []string{"ip daddr 127.0.0.1", "ip6 daddr ::1"} {
		match := fmt.Sprintf("%s %s tcp dport %d-%d meta mark != %#x ",
			synOnly, loopback, ports.First, ports.Last, synhold.Mark)
		rules = append(rules, match+followUpLimit+" "+r.log(prefix)+" accept", match+r.logOverflow())
	}

	return rules
}

func (r ruleset) logOverflow() string { return "limit rate 1/second " + r.log(hookOverflow) }

// leaving logs captured SYNs, and the SYN-ACKs that this host sends or forwards to a container.
func (r ruleset) leaving() []string {
	if !r.host.discover {
		return []string{synAck + " tcp sport " + portSet(r.host.protectedPorts()) + " fib saddr type local goto accepted"}
	}

	rules := append(r.traceCaptured(hookSent), synAck+" fib saddr type local goto accepted")
	for _, match := range r.containerInterfaces("oifname") {
		rules = append(rules, synAck+" "+match+"goto accepted")
	}

	return rules
}

// closing reports no overflow, because a connection whose end isn't seen counts as used.
func (r ruleset) closing() []string {
	log := followUpLimit + " " + r.log(hookClosing)
	if r.host.discover {
		return []string{log}
	}

	ports := portSet(r.host.protectedPorts())

	return []string{"tcp dport " + ports + " " + log + " accept", "tcp sport " + ports + " " + log}
}

// containerInterfaces returns the matches for forwarded packets that may be a container's. A router's traffic is not this
// host's. The engines' usual bridges are always observed, for the first container's first call.
func (r ruleset) containerInterfaces(key string) []string {
	if r.host.discover && len(r.host.containers) > 0 {
		return []string{""}
	}

	return []string{key + ` "docker*" `, key + ` "br-*" `, key + ` "podman*" `}
}

// identify logs a local socket's SYN. A log message has no field for the cgroup, so the rule borrows the packet's mark if that
// is unused, and clears it again. A level matches only sockets that are at least that deep.
func (r ruleset) identify() (rules []string) {
	for level := maxCgroupDepth; r.cgroups && level > 0; level-- {
		rules = append(rules, fmt.Sprintf("meta mark 0 meta mark set jhash socket cgroupv2 level %d %s %s meta mark set 0 accept",
			level, capture.CgroupHashOptions, r.log(hookCgroup)))
	}

	return append(rules, r.log(hookOutput))
}

func (r ruleset) inbound() []string {
	var rules []string
	for _, match := range r.containerInterfaces("iifname") {
		rules = append(rules, match+"fib daddr type != local goto forwarded")
	}

	return append(rules,
		"fib daddr type != local accept",
		"ip saddr { 10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16 } goto internal",
		"ip6 saddr fc00::/7 goto internal",
		"goto external",
	)
}

func (r ruleset) log(prefix hook) string {
	return fmt.Sprintf(`log prefix "%c" group %d`, prefix, r.group)
}

// skipResent ignores the packets that the agent sends for a held SYN, which belong to a connection that is already counted.
func skipResent() string { return fmt.Sprintf("meta mark %#x accept", synhold.Mark) }

func chain(name string, rules ...string) string {
	return "chain " + name + " {\n" + strings.Join(rules, "\n") + "\n}\n"
}

func portSet(ports []uint16) string {
	var texts []string
	for _, port := range ports {
		texts = append(texts, strconv.Itoa(int(port)))
	}

	return "{ " + strings.Join(texts, ", ") + " }"
}
