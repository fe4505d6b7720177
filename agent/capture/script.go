package capture

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"
)

const (
	tableName = "meshd"
	table     = "inet " + tableName
	// dropTable starts a transaction, whether or not the table exists.
	dropTable = "add table " + table + "\ndelete table " + table + "\n"
	// emptyTable starts one that preserves the counters and the ports of UDP flows that are awaiting a reply. The table must
	// exist, because nft 0.9.8 crashes if "add table" comes first.
	emptyTable = "flush table " + table + "\n"
	// firstMark is the first of the packet marks that identify a datagram's caller across the loopback interface.
	firstMark = 0x6d000000
	// minTimeoutMillis is the shortest timeout of a set element. A timeout shorter than a kernel tick might never expire.
	minTimeoutMillis = 20

	opens   = "tcp flags & (syn | ack) == syn"
	answers = "tcp flags & (syn | ack) == syn | ack"

	synOrReset = "tcp flags & (syn | rst) != 0"
)

// script writes Rules in the language of nft(8).
type script struct {
	Rules
	text  strings.Builder
	trial time.Duration
	ports string // all callers' ports, as an nft set
}

// Script returns the table in nft syntax. If trial is positive, the kernel ignores the table after that time.
func (r Rules) Script(trial time.Duration) string {
	s := &script{Rules: r, trial: trial, ports: set(r.Callers, func(c Caller) any { return c.Port })}
	s.text.WriteString("table " + table + " {\n")
	s.declare()
	s.chain("refuse", "", func() {
		s.rule("meta l4proto tcp reject with tcp reset")
		s.rule("reject")
	})
	s.declareUnits()
	s.chain("streams", "", s.streams)
	s.routedChain()
	s.chain("identity", "", s.identity)
	s.holdChains()
	s.pushBackChains()
	s.localhostChains()
	s.portMapChains()
	s.datagramChains()
	s.protectChains()
	s.chain("handshake", "", s.handshake)
	s.chain("uncaptured", "", s.uncaptured)
	s.chain("virtual", "", s.toVirtual)
	// The first chain that translates a connection decides, so these come before Docker's and firewalld's.
	s.chain("capture", "nat hook output priority -110", s.capture)
	s.chain("vouch", "nat hook postrouting priority 90", s.vouch)
	s.chain("answer", "filter hook output priority -310", s.untracked) // before connections are tracked
	s.chain("output", "filter hook output priority -10", s.output)     // before a firewall can silently drop the packet
	s.chain("prerouting", "filter hook prerouting priority -160", s.prerouting)
	s.chain("input", "filter hook input priority -10", s.input)
	s.chain("forward", "filter hook forward priority -10", s.forward)
	s.confine()
	s.swapAddresses()
	s.text.WriteString("}\n")
	return s.text.String()
}

func (s *script) declare() {
	if s.trial > 0 {
		left := max(s.trial, minTimeoutMillis*time.Millisecond)
		fmt.Fprintf(&s.text, "\tset trial { type nf_proto; flags timeout; elements = { ipv4 timeout %[1]ds%[2]dms, ipv6 timeout %[1]ds%[2]dms }; }\n",
			int64(left.Seconds()), left.Milliseconds()%1000)
	}
	s.declarePortMaps()
	s.declarePushBackSets()
	for _, p := range s.blocked() {
		fmt.Fprintf(&s.text, "\tcounter %s { }\n", p.counter())
	}
}

func (s *script) chain(name, hook string, rules func()) {
	fmt.Fprintf(&s.text, "\tchain %s {\n", name)
	if hook != "" {
		s.rule("type %s; policy accept;", hook)
		if s.trial > 0 {
			s.rule("meta nfproto != @trial accept")
		}
	}
	rules()
	s.text.WriteString("\t}\n")
}

// rule writes a rule, unless it contains an empty set and so would match nothing.
func (s *script) rule(format string, args ...any) {
	if !slices.Contains(args, any(emptySet)) {
		fmt.Fprintf(&s.text, "\t\t"+format+"\n", args...)
	}
}

// addresses writes a rule for each address family. format receives the family's keyword and its networks.
func (s *script) addresses(format string, networks []netip.Prefix) {
	for _, family := range []string{"ip", "ip6"} {
		own := slices.DeleteFunc(slices.Clone(networks), func(p netip.Prefix) bool {
			return ip(p.Addr()) != family || slices.ContainsFunc(networks, func(o netip.Prefix) bool { return o.Bits() < p.Bits() && o.Overlaps(p) })
		})
		s.rule(format, family, list(own))
	}
}

// capture writes the chain that captures new connections. Connections that are open when capture starts are unaffected.
func (s *script) capture() {
	s.takePushBackRequests()
	s.jumpToLocalhost()
	s.addresses("%s daddr %s accept", s.untouched())
	s.addresses("%s daddr %s "+opens+" goto streams", s.Ranges)
	s.destinations("", s.Instances, "goto streams")
	s.jumpToRouted()
	s.egress()
}

func (s *script) streams() {
	s.rule("meta skuid %s accept", list(s.ExcludedUsers))
	s.rule("tcp dport %s accept", list(s.BypassPorts))
	s.addresses("%s daddr %s accept", s.BypassAddresses)
	s.guardSharedUsers()
	s.rule("%s jump pushback", opens)
	for _, c := range s.Callers {
		s.rule("%smeta l4proto tcp redirect to :%d comment %q", s.match(c.Match), c.Port, c.Service.Short())
	}
	for _, c := range s.Refused {
		s.rule("%sgoto refuse comment %q", s.match(c.Match), c.Service.Short())
	}
}

// vouch rewrites the source of captured connections to the address by which the proxy recognizes them.
func (s *script) vouch() {
	for _, via := range s.Via() {
		s.rule(`%[1]s daddr %[2]s tcp dport %[3]s ct status dnat fib saddr type local snat %[1]s to %[4]s`, ip(via), loopback(via), s.ports, via)
	}
}

func (s *script) untracked() {
	s.rule("tcp flags & syn == 0 accept")
	s.logDialed()
	s.answer()
}

// output sees every packet that the network sends, so it only selects the chains that apply.
func (s *script) output() {
	blocked := emptySet
	if s.host() {
		blocked = list(s.blockedNumbers())
	}

	s.rule("%s jump handshake", synOrReset)
	s.rule("ct direction reply meta l4proto tcp accept")
	s.rule("th dport %s ct status & dnat == 0 jump uncaptured", s.ports)
	s.rule("th dport %s jump protect_local", blocked)
	s.rule("ip daddr 127.0.0.1 accept")
	s.rule("ip6 daddr ::1 accept")
	s.rule("ct status dnat th dport != %s jump protect_local", blocked) // the original port may be a published one
	s.addresses("%s daddr %s goto virtual", s.Ranges)
}

// handshake writes the rules for outgoing SYNs and resets.
func (s *script) handshake() {
	s.dropPushedBack()
	s.guardSwaps()
	s.guardIdentity()
	if s.host() { // don't hand connections to another user who has taken a dead proxy's port
		// The reply's port is translated only after this hook. nft 1.0.6 can't parse its own listing of a set after "ct reply proto-src".
		s.rule("%s tcp sport %s ct direction reply ct status dnat fib daddr type local meta skuid != %s drop", answers, s.ports, list(s.Trusted))
	}
}

// uncaptured refuses direct traffic to the callers' ports.
func (s *script) uncaptured() {
	for _, via := range s.Via() {
		s.rule("%s daddr %s meta l4proto { tcp, udp } th dport %s ct direction original ct status & dnat == 0 goto refuse", ip(via), loopback(via), s.ports)
	}
}

// toVirtual writes the rules for packets that still have a virtual destination after NAT.
func (s *script) toVirtual() {
	s.addresses("%s daddr %s accept", s.untouched())
	s.rule(`oif "lo" meta l4proto udp goto datagrams`)
	s.rule("ct direction reply accept")
	s.rule("tcp sport %s accept", list(s.SSH))
	s.rule("ct state invalid drop") // a stray packet of a captured connection must not end it
	s.rule("goto refuse")
}

func (s *script) input() {
	s.rule(`iif "lo" tcp flags & (syn | rst) == 0 accept`)
	s.jumpToHold()
	s.addresses(fmt.Sprintf("%%s daddr %%s meta mark %#x-%#x goto refuse", firstMark, firstMark+maxCallers-1), s.Ranges) // no proxy received it
	if len(s.blocked()) == 0 {
		return
	}
	s.rule(`iif "lo" accept`)
	s.rule("th dport %s goto protect_remote", list(slices.Concat(s.blockedNumbers(), s.Closed)))
	s.rule("ct status dnat goto protect_remote")
}

// forward writes the rules for containers outside the mesh and for ports published by a container engine.
func (s *script) forward() {
	s.rule("ct direction reply accept")
	s.addresses("%s saddr %s accept", s.ExcludedAddresses)
	if len(s.blocked()) > 0 {
		s.rule("ct status dnat jump protect")
	}
	s.addresses("%s daddr %s accept", s.untouched())
	s.addresses("%s daddr %s goto refuse", s.Ranges)
}

func (c Caller) mark() int { return firstMark + int(c.Port)%maxCallers }

// match returns the nft expression for m. It ends with a space unless it is empty.
func (s *script) match(m Match) (text string) {
	if m.User != 0 {
		text = fmt.Sprintf("meta skuid %d ", m.User)
	}
	if m.Cgroup != "" {
		text += m.cgroupExpression(s.CgroupPaths)
	}
	return text
}

func ip(a netip.Addr) string {
	if a.Is4() {
		return "ip"
	}
	return "ip6"
}

const emptySet = "{  }"

func list[T any](all []T) string { return set(all, func(v T) any { return v }) }

func set[T any](all []T, element func(T) any) string {
	texts := make([]string, len(all))
	for i, v := range all {
		texts[i] = fmt.Sprint(element(v))
	}
	slices.Sort(texts)
	return "{ " + strings.Join(slices.Compact(texts), ", ") + " }"
}
