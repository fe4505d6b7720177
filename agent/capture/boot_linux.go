package capture

import (
	"errors"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

const (
	// bootPriority is ahead of destination NAT.
	bootPriority = -160

	// These are NF_DROP and NF_ACCEPT.
	verdictDrop   = 0
	verdictAccept = 1
)

// loadBootRules adds the boot rules, which drop new connections to ports until the full rules replace the table. They don't
// need nft, nor the kernel modules for connection tracking, NAT and resets, which take most of a slow boot's time.
func (r Rules) loadBootRules(ports []Protected) error {
	socket, err := openNetfilterSocket()
	if err != nil {
		return err
	}
	defer socket.Close() //nolint:errcheck // it owns no table

	remote := r.remoteBootRules(ports)

	t := &transaction{table: tableName}
	t.add(unix.NFT_MSG_NEWTABLE, attributes{})
	t.addBootChain("boot_input", unix.NF_INET_LOCAL_IN, remote)
	t.addBootChain("boot_output", unix.NF_INET_LOCAL_OUT, r.localBootRules(ports))

	if err := t.commit(socket); err != nil {
		return err
	}

	// Ports that a container engine publishes bypass the input hook. They come second, because they need another module.
	t = &transaction{table: tableName}
	t.addBootChain("boot_published", unix.NF_INET_PRE_ROUTING, slices.Insert(remote, 0, bootRule(verdictAccept, matchForwarded())))

	return t.commit(socket)
}

// remoteBootRules is the stateless counterpart of script.input.
func (r Rules) remoteBootRules(ports []Protected) [][]byte {
	rules := [][]byte{bootRule(verdictAccept, matchMeta(unix.NFT_META_IIF, nl.Uint32Attr(loopbackLink)))}

	for _, excluded := range r.ExcludedAddresses {
		rules = append(rules, bootRule(verdictAccept, matchSource(excluded)))
	}

	for _, p := range ports {
		rules = append(rules, bootRule(verdictDrop, matchNewConnection(p)))
	}

	return rules
}

// localBootRules is the stateless counterpart of script.protectLocal. It can't match cgroups.
func (r Rules) localBootRules(ports []Protected) (rules [][]byte) {
	for _, uid := range slices.Concat(r.Trusted, r.ExcludedUsers) {
		rules = append(rules, bootRule(verdictAccept, matchUser(uid)))
	}

	for _, p := range ports {
		for _, c := range r.Callers {
			if c.Service == p.Service && c.Cgroup == "" {
				rules = append(rules, bootRule(verdictAccept, matchNewConnection(p), matchUser(c.User)))
			}
		}
	}

	for _, p := range ports {
		rules = append(rules, bootRule(verdictDrop, matchMeta(unix.NFT_META_OIF, nl.Uint32Attr(loopbackLink)), matchNewConnection(p)))
	}

	return rules
}

// addBootChain creates a base chain, or replaces its rules.
func (t *transaction) addBootChain(name string, hook uint32, rules [][]byte) {
	chain := nl.ZeroTerminated(name)

	t.add(unix.NFT_MSG_NEWCHAIN, attributes{
		unix.NFTA_CHAIN_NAME: chain,
		unix.NFTA_CHAIN_TYPE: nl.ZeroTerminated("filter"),
		unix.NFTA_CHAIN_HOOK: attributes{
			unix.NFTA_HOOK_HOOKNUM:  nl.BEUint32Attr(hook),
			unix.NFTA_HOOK_PRIORITY: nl.BEUint32Attr(1<<32 + bootPriority), // two's complement
		}.encode(),
	})
	t.add(unix.NFT_MSG_DELRULE, attributes{unix.NFTA_RULE_CHAIN: chain})

	for _, rule := range rules {
		t.add(unix.NFT_MSG_NEWRULE, attributes{unix.NFTA_RULE_CHAIN: chain, unix.NFTA_RULE_EXPRESSIONS: rule})
	}
}

// bootRule encodes a rule. Like the matches, it is a list of expressions.
func bootRule(verdict uint32, matches ...[]byte) []byte {
	code := attributes{unix.NFTA_VERDICT_CODE: nl.BEUint32Attr(verdict)}
	decide := encodeExpression("immediate", attributes{
		unix.NFTA_IMMEDIATE_DREG: nl.BEUint32Attr(unix.NFT_REG_VERDICT),
		unix.NFTA_IMMEDIATE_DATA: attributes{unix.NFTA_DATA_VERDICT: code.encode()}.encode(),
	})

	return append(slices.Concat(matches...), decide...)
}

// matchNewConnection matches a TCP port's SYNs, or all datagrams to a UDP port.
func matchNewConnection(p Protected) []byte {
	const portOffset, flagsOffset, syn, ack = 2, 13, 0x02, 0x10

	port := matchHeader(unix.NFT_PAYLOAD_TRANSPORT_HEADER, portOffset, []byte{0xff, 0xff}, nl.BEUint16Attr(p.Port))
	if p.Address.IsValid() {
		port = append(port, matchDestinationIP(p.Address)...)
	}

	if p.Transport == "udp" {
		return slices.Concat(matchMeta(unix.NFT_META_L4PROTO, []byte{unix.IPPROTO_UDP}), port)
	}

	flags := matchHeader(unix.NFT_PAYLOAD_TRANSPORT_HEADER, flagsOffset, []byte{syn | ack}, []byte{syn})

	return slices.Concat(matchMeta(unix.NFT_META_L4PROTO, []byte{unix.IPPROTO_TCP}), port, flags)
}

func matchSource(p netip.Prefix) []byte { return matchAddress(p, 12, 8) }

func matchDestinationIP(a netip.Addr) []byte {
	return matchAddress(netip.PrefixFrom(a, a.BitLen()), 16, 24)
}

// matchAddress matches the address at an offset in the IPv4 or IPv6 header.
func matchAddress(p netip.Prefix, offset4, offset6 uint32) []byte {
	family, offset := byte(unix.NFPROTO_IPV4), offset4
	if p.Addr().Is6() {
		family, offset = unix.NFPROTO_IPV6, offset6
	}

	address := matchHeader(unix.NFT_PAYLOAD_NETWORK_HEADER, offset, net.CIDRMask(p.Bits(), p.Addr().BitLen()), p.Addr().AsSlice())

	return slices.Concat(matchMeta(unix.NFT_META_NFPROTO, []byte{family}), address)
}

func matchUser(uid uint32) []byte { return matchMeta(unix.NFT_META_SKUID, nl.Uint32Attr(uid)) }

// matchForwarded is "fib daddr type != local".
func matchForwarded() []byte {
	load := encodeExpression("fib", attributes{
		unix.NFTA_FIB_DREG:   nl.BEUint32Attr(unix.NFT_REG_1),
		unix.NFTA_FIB_FLAGS:  nl.BEUint32Attr(unix.NFTA_FIB_F_DADDR),
		unix.NFTA_FIB_RESULT: nl.BEUint32Attr(unix.NFT_FIB_RESULT_ADDRTYPE),
	})

	return slices.Concat(load, compareRegister(unix.NFT_CMP_NEQ, nl.Uint32Attr(unix.RTN_LOCAL)))
}

func matchMeta(key uint32, value []byte) []byte {
	load := encodeExpression("meta", attributes{
		unix.NFTA_META_DREG: nl.BEUint32Attr(unix.NFT_REG_1),
		unix.NFTA_META_KEY:  nl.BEUint32Attr(key),
	})

	return slices.Concat(load, compareRegister(unix.NFT_CMP_EQ, value))
}

// matchHeader compares the masked bytes at an offset in a packet's header with value.
func matchHeader(header, offset uint32, mask, value []byte) []byte {
	register := nl.BEUint32Attr(unix.NFT_REG_1)
	length := nl.BEUint32Attr(uint32(len(value))) //nolint:gosec // at most 16

	load := encodeExpression("payload", attributes{
		unix.NFTA_PAYLOAD_DREG:   register,
		unix.NFTA_PAYLOAD_BASE:   nl.BEUint32Attr(header),
		unix.NFTA_PAYLOAD_OFFSET: nl.BEUint32Attr(offset),
		unix.NFTA_PAYLOAD_LEN:    length,
	})
	applyMask := encodeExpression("bitwise", attributes{
		unix.NFTA_BITWISE_SREG: register,
		unix.NFTA_BITWISE_DREG: register,
		unix.NFTA_BITWISE_LEN:  length,
		unix.NFTA_BITWISE_MASK: attributes{unix.NFTA_DATA_VALUE: mask}.encode(),
		unix.NFTA_BITWISE_XOR:  attributes{unix.NFTA_DATA_VALUE: make([]byte, len(value))}.encode(),
	})

	if slices.Min(mask) == 0xff {
		applyMask = nil // nft would list a port with a prefix length
	}

	return slices.Concat(load, applyMask, compareRegister(unix.NFT_CMP_EQ, value))
}

func compareRegister(operator uint32, value []byte) []byte {
	return encodeExpression("cmp", attributes{
		unix.NFTA_CMP_SREG: nl.BEUint32Attr(unix.NFT_REG_1),
		unix.NFTA_CMP_OP:   nl.BEUint32Attr(operator),
		unix.NFTA_CMP_DATA: attributes{unix.NFTA_DATA_VALUE: value}.encode(),
	})
}

func encodeExpression(kind string, data attributes) []byte {
	return encodeList(attributes{unix.NFTA_EXPR_NAME: nl.ZeroTerminated(kind), unix.NFTA_EXPR_DATA: data.encode()})
}

// removeTable deletes the capture table. The boot rules load without nft, so removing them must not need it either.
func removeTable() error {
	socket, err := openNetfilterSocket()
	if err != nil {
		return err
	}

	return errors.Join(deleteTable(socket, tableName), socket.Close())
}
