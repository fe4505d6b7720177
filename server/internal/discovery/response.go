package discovery

import (
	"bytes"
	"encoding/json"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/terminal"
)

// The values of client.DiscoveryHost.Unknown.
const (
	Silent   = "silent"
	Disabled = "disabled"
	Failed   = "failed"
	Overflow = "overflow"
	Conflict = "conflict"
)

const (
	// The hosts of one server share queryBytes equally, within these limits for each report.
	queryBytes     = 64 << 20
	minReportBytes = 32 << 10
	maxReportBytes = 2 << 20
	// minValueBytes limits the values in a report, because tiny ones take far more memory than JSON.
	minValueBytes = 12

	maxEntries   = 4096
	maxAddresses = 256
	maxUnitUsers = 8
	maxText      = 256
	// These limits keep sums from overflowing.
	maxConnections = 1 << 40
	maxOpen        = 1 << 18
	maxAge         = 10 * 365 * 24 * time.Hour
)

// A Query selects the hosts that are asked for their reports.
type Query struct {
	// Nodes, if not empty, are the only hosts to ask.
	Nodes []string `json:"nodes,omitempty"`
	// OptedIn skips the hosts that haven't turned discovery on.
	OptedIn bool `json:"opted_in,omitzero"`
	// Test, if set, asks the hosts for its results instead of their observations.
	Test *observation.PathTest `json:"test,omitempty"`
}

// A Response is one host's sanitized report, or the reason that there is none.
type Response struct {
	Node   string             `json:"node"`
	Report observation.Report `json:"report,omitzero"`
	// Unknown is why the report is missing or incomplete.
	Unknown string `json:"unknown,omitempty"`
	// OptedIn is set if the host announced that discovery is on.
	OptedIn bool `json:"opted_in,omitzero"`
}

// Decode parses and sanitizes the report of one of the given number of hosts. unknown is why it is incomplete, or "".
func Decode(data []byte, hosts int) (report observation.Report, unknown string) {
	limit := min(max(queryBytes/max(hosts, 1), minReportBytes), maxReportBytes)
	if len(data) > limit || bytes.Count(data, []byte(",")) > limit/minValueBytes {
		return observation.Report{}, Overflow
	}
	if json.Unmarshal(data, &report) != nil {
		return observation.Report{}, Failed
	}

	sanitize(&report)

	switch {
	case report.Error != "":
		return report, Failed
	case !report.Discovering:
		return report, Disabled
	case report.Overflowed:
		return report, Overflow
	default:
		return report, ""
	}
}

// sanitize bounds a report and makes its text safe to print. A report that loses a connection is marked as overflowed.
func sanitize(r *observation.Report) {
	r.Error = cleanText(r.Error)
	r.Observed = min(max(r.Observed, 0), maxAge)

	connections := len(r.Outbound) + len(r.Inbound)
	tooLong := len(r.Addresses) > maxAddresses || max(len(r.Listeners), len(r.Proposals), len(r.Instances), len(r.Summaries)) > maxEntries

	r.Addresses = cleanList(r.Addresses, maxAddresses, func(ip *netip.Addr) bool {
		*ip = cleanIP(*ip)
		return ip.IsGlobalUnicast()
	})
	r.Listeners = cleanList(r.Listeners, maxEntries, func(l *observation.Listener) bool {
		cleanOwner(&l.Owner)
		return cleanAddress(&l.Address)
	})
	r.Outbound = cleanList(r.Outbound, maxEntries, func(o *observation.Outbound) bool {
		cleanOwner(&o.Owner)
		o.ReplacedBy = cleanText(o.ReplacedBy)
		cleanUsage(&o.Usage)
		o.Lost.Connections = min(o.Lost.Connections, o.Connections)
		o.Lost.Idle = min(max(o.Lost.Idle, 0), maxAge)
		return cleanAddress(&o.Destination)
	})
	r.Inbound = cleanList(r.Inbound, maxEntries, func(i *observation.Inbound) bool {
		cleanUsage(&i.Usage)
		i.Source = cleanIP(i.Source)
		i.Refused = min(i.Refused, i.Connections)
		return cleanAddress(&i.Destination)
	})
	r.Summaries = cleanList(r.Summaries, maxEntries, func(s *observation.Summary) bool {
		s.Idle = min(max(s.Idle, 0), maxAge)
		return true
	})
	r.Proposals = cleanList(r.Proposals, maxEntries, func(p *observation.Proposal) bool {
		cleanOwner(&p.Owner)
		return catalog.CheckLabel(p.Name) == nil
	})
	r.Instances = cleanList(r.Instances, maxEntries, cleanInstance)

	if tooLong || len(r.Outbound)+len(r.Inbound) < connections {
		r.Overflowed, r.OnlySummarized = true, false
	}
}

// cleanList applies clean to the first limit entries, and returns the ones that it accepts.
func cleanList[T any](list []T, limit int, clean func(*T) bool) []T {
	var kept []T
	for i := range min(len(list), limit) {
		if clean(&list[i]) {
			kept = append(kept, list[i])
		}
	}
	return kept
}

func cleanInstance(instance *observation.Instance) bool {
	instance.ID = cleanText(instance.ID)
	if !slices.Contains(catalog.Stages(), instance.Stage) {
		instance.Stage = ""
	}

	instance.Users = cleanList(instance.Users, maxUnitUsers, func(user *observation.UnitUser) bool {
		return user.Name != "" && user.Name == cleanText(user.Name) // an altered name would be another user's
	})
	instance.Ports = cleanList(instance.Ports, maxEntries, func(p *observation.Port) bool {
		p.Excluded = cleanText(p.Excluded)
		p.NoCallerAddress = cleanText(p.NoCallerAddress)
		if p.Dialed != nil {
			p.Dialed.NoDialedAddress = cleanText(p.Dialed.NoDialedAddress)
			p.Dialed.NoCallerAddress = cleanText(p.Dialed.NoCallerAddress)
		}
		p.Localhost = cleanList(p.Localhost, maxPortAddresses, func(address *netip.AddrPort) bool {
			return address.Addr().IsLoopback() && address.Addr().Zone() == ""
		})
		return p.Name == "" || catalog.CheckLabel(p.Name) == nil
	})

	return !instance.Service.IsZero()
}

func cleanOwner(owner *observation.Owner) {
	owner.Unit = cleanText(owner.Unit)
	owner.User = cleanText(owner.User)
	owner.Container = cleanText(owner.Container)
}

func cleanUsage(usage *observation.Usage) {
	usage.Connections = min(usage.Connections, maxConnections)
	usage.Open = min(max(usage.Open, 0), maxOpen)
	usage.Idle = min(max(usage.Idle, 0), maxAge)
}

// cleanIP also drops the zone, which is arbitrary text.
func cleanIP(ip netip.Addr) netip.Addr {
	return ip.Unmap().WithZone("")
}

func cleanAddress(address *netip.AddrPort) bool {
	*address = netip.AddrPortFrom(cleanIP(address.Addr()), address.Port())
	return address.IsValid()
}

func cleanText(text string) string {
	text = abbrev.Text(strings.ToValidUTF8(text, ""), maxText)

	return strings.Map(func(r rune) rune {
		if terminal.Unsafe(r) {
			return '?'
		}
		return r
	}, text)
}
