package capture

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Rule attributes that package unix doesn't define yet.
const (
	attributeDSCP           = 25
	attributeFlowLabel      = 26
	attributeSourcePortMask = 28
)

// ipRule is a policy routing rule, as in ip-rule(8). A selector with the zero value matches every packet.
//
// netlink.Rule can't replace it: that package doesn't read a rule's action or l3mdev, and misencodes its IP protocol.
type ipRule struct {
	family   uint8
	priority uint32
	owner    uint8 // the routing protocol

	from, to            netip.Prefix
	mark, mask          uint32
	iif, oif            string
	transport           uint8
	firstPort, lastPort uint16 // source ports
	vrfOrTunnel         bool   // it selects only packets of a VRF, or with a tunnel ID
	otherSelectors      bool   // it also selects by something else, such as the user
	inverted            bool

	action    uint8
	table     uint32
	target    uint32 // the priority that a goto continues at
	minPrefix uint32 // routes with a shorter prefix are suppressed
}

func familyOf(address netip.Addr) uint8 {
	if address.Is4() {
		return unix.AF_INET
	}

	return unix.AF_INET6
}

// listIPRules returns the IPv4 and IPv6 rules of the calling thread's network. Each family is in evaluation order.
func listIPRules() ([]ipRule, error) {
	request := nl.NewNetlinkRequest(unix.RTM_GETRULE, unix.NLM_F_DUMP)
	request.AddData(&nl.RtMsg{})

	messages, err := request.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWRULE)
	if err != nil {
		return nil, fmt.Errorf("list the IP rules: %w", err)
	}

	var rules []ipRule
	for _, message := range messages {
		header := nl.DeserializeRtMsg(message)
		if header.Family != unix.AF_INET && header.Family != unix.AF_INET6 {
			continue
		}

		values, err := parseAttributes(message[header.Len():])
		if err != nil {
			return nil, err
		}

		rules = append(rules, decodeIPRule(header, values))
	}

	return rules, nil
}

func decodeIPRule(header *nl.RtMsg, values attributes) ipRule {
	has := func(kind uint16) bool { return len(values[kind]) > 0 }
	padded := func(kind uint16) []byte { return slices.Concat(values[kind], make([]byte, 4)) }
	number := func(kind uint16) uint32 { return binary.NativeEndian.Uint32(padded(kind)) }
	prefix := func(kind uint16, bits uint8) netip.Prefix {
		address, _ := netip.AddrFromSlice(values[kind]) // a missing address gives the zero prefix
		return netip.PrefixFrom(address, int(bits))
	}

	others := []uint16{unix.FRA_UID_RANGE, unix.FRA_DPORT_RANGE, attributeDSCP, attributeFlowLabel}
	rule := ipRule{
		family:         header.Family,
		priority:       number(unix.FRA_PRIORITY),
		owner:          padded(unix.FRA_PROTOCOL)[0],
		from:           prefix(unix.FRA_SRC, header.Src_len),
		to:             prefix(unix.FRA_DST, header.Dst_len),
		mark:           number(unix.FRA_FWMARK),
		mask:           number(unix.FRA_FWMASK),
		iif:            values.text(unix.FRA_IIFNAME),
		oif:            values.text(unix.FRA_OIFNAME),
		transport:      padded(unix.FRA_IP_PROTO)[0],
		firstPort:      binary.NativeEndian.Uint16(padded(unix.FRA_SPORT_RANGE)),
		lastPort:       binary.NativeEndian.Uint16(padded(unix.FRA_SPORT_RANGE)[2:]),
		vrfOrTunnel:    has(unix.FRA_L3MDEV) || has(unix.FRA_TUN_ID),
		otherSelectors: header.Tos != 0 || slices.ContainsFunc(others, has),
		inverted:       header.Flags&unix.FIB_RULE_INVERT != 0,
		action:         header.Type,
		table:          number(unix.FRA_TABLE),
		target:         number(unix.FRA_GOTO),
	}

	if has(unix.FRA_SUPPRESS_PREFIXLEN) {
		rule.minPrefix = number(unix.FRA_SUPPRESS_PREFIXLEN) + 1 // the kernel reports "none" as -1
	}

	if has(attributeSourcePortMask) && values.number(attributeSourcePortMask) != math.MaxUint16 {
		rule.firstPort, rule.lastPort, rule.otherSelectors = 0, 0, true
	}

	return rule
}

// add adds the rule, unless it exists.
func (r ipRule) add() error {
	err := r.send(unix.RTM_NEWRULE, unix.NLM_F_CREATE|unix.NLM_F_EXCL)
	if err != nil && !errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("add %s: %w", r, err)
	}

	return nil
}

// remove deletes the rule, if it exists. The kernel compares the owner, so it can't hit another program's rule.
func (r ipRule) remove() error {
	err := r.send(unix.RTM_DELRULE, 0)
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("remove %s: %w", r, err)
	}

	return nil
}

// send encodes only the selectors that capture's own rules use.
func (r ipRule) send(command, flags int) error {
	header := &nl.RtMsg{RtMsg: unix.RtMsg{Family: r.family, Type: r.action}}
	values := attributes{
		unix.FRA_PRIORITY: nl.Uint32Attr(r.priority),
		unix.FRA_TABLE:    nl.Uint32Attr(r.table),
		unix.FRA_PROTOCOL: nl.Uint8Attr(r.owner),
	}

	if r.from.IsValid() {
		header.Src_len = uint8(r.from.Bits()) //nolint:gosec // at most 128
		values[unix.FRA_SRC] = r.from.Addr().AsSlice()
	}

	if r.to.IsValid() {
		header.Dst_len = uint8(r.to.Bits()) //nolint:gosec // at most 128
		values[unix.FRA_DST] = r.to.Addr().AsSlice()
	}

	if r.mask != 0 {
		values[unix.FRA_FWMARK] = nl.Uint32Attr(r.mark)
		values[unix.FRA_FWMASK] = nl.Uint32Attr(r.mask)
	}

	if r.oif != "" {
		values[unix.FRA_OIFNAME] = nl.ZeroTerminated(r.oif)
	}

	if r.transport != 0 {
		values[unix.FRA_IP_PROTO] = nl.Uint8Attr(r.transport)
	}

	if r.firstPort != 0 {
		values[unix.FRA_SPORT_RANGE] = slices.Concat(nl.Uint16Attr(r.firstPort), nl.Uint16Attr(r.lastPort))
	}

	request := nl.NewNetlinkRequest(command, flags|unix.NLM_F_ACK)
	request.AddData(header)
	request.AddRawData(values.encode())

	_, err := request.Execute(unix.NETLINK_ROUTE, 0)

	return err
}

// String identifies the rule in the output of "ip rule".
func (r ipRule) String() string {
	family := "IPv6"
	if r.family == unix.AF_INET {
		family = "IPv4"
	}

	switch r.table {
	case unix.RT_TABLE_UNSPEC:
		return fmt.Sprintf("%s rule %d", family, r.priority)
	case unix.RT_TABLE_MAIN:
		return fmt.Sprintf("%s rule %d (lookup main)", family, r.priority)
	default:
		return fmt.Sprintf("%s rule %d (lookup %d)", family, r.priority, r.table)
	}
}
