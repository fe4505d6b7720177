package dial

import (
	"cmp"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
)

// portSettings holds the kernel's settings for ephemeral ports, which also apply to IPv6. The zero value recycles no ports.
type portSettings struct {
	ports    int      // size of the range
	recycled []uint16 // the top eighth of the range, without reserved ports
	twReuse  string   // net.ipv4.tcp_tw_reuse
}

func readPortSettings() portSettings {
	read := func(name string) string {
		text, _ := os.ReadFile("/proc/sys/net/ipv4/" + name) //nolint:gosec // fixed names; without /proc, nothing is recycled
		return strings.TrimSpace(string(text))
	}

	return parsePortSettings(read("ip_local_port_range"), read("ip_local_reserved_ports"), read("tcp_tw_reuse"))
}

func parsePortSettings(portRange, reserved, twReuse string) portSettings {
	var low, high uint16
	if _, err := fmt.Sscan(portRange, &low, &high); err != nil || low > high {
		return portSettings{}
	}

	settings := portSettings{ports: int(high-low) + 1, twReuse: twReuse}
	for i := range (high - low) / 8 {
		settings.recycled = append(settings.recycled, high-i)
	}

	for span := range strings.SplitSeq(reserved, ",") {
		var first, last uint16
		_, _ = fmt.Sscanf(span, "%d-%d", &first, &last) // a single port has no end
		settings.recycled = slices.DeleteFunc(settings.recycled, func(port uint16) bool {
			return first <= port && port <= cmp.Or(last, first)
		})
	}

	return settings
}

// reusesTimeWait reports whether the kernel itself reuses the ports of closed connections to an address.
func (s portSettings) reusesTimeWait(to netip.Addr) bool {
	const always, onLoopback = "1", "2"

	return s.twReuse == always || s.twReuse == onLoopback && to.IsLoopback()
}
