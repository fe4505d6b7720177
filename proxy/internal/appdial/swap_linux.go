package appdial

import (
	"encoding/binary"
	"syscall"
)

// swapTable is the routing table that package agent/capture uses for swapped connections.
const swapTable = 7445

// swapRoutingRemoved reports whether no routing rule leads to swapTable. It returns false if it can't tell, and needs no privileges.
func swapRoutingRemoved() bool {
	dump, err := syscall.NetlinkRIB(syscall.RTM_GETRULE, syscall.AF_UNSPEC)
	if err != nil {
		return false
	}

	messages, err := syscall.ParseNetlinkMessage(dump)
	if err != nil {
		return false
	}

	for _, message := range messages {
		if message.Header.Type != syscall.RTM_NEWRULE {
			continue
		}

		// The parser knows only routes, which have the same header size and table attribute as rules.
		message.Header.Type = syscall.RTM_NEWROUTE

		attributes, err := syscall.ParseNetlinkRouteAttr(&message)
		if err != nil {
			return false
		}

		for _, attribute := range attributes {
			if attribute.Attr.Type == syscall.RTA_TABLE && binary.NativeEndian.Uint32(attribute.Value) == swapTable {
				return false
			}
		}
	}

	return true
}
