package view

import (
	"cmp"
	"encoding/json"
	"hash/maphash"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"time"
)

// failureCooldown is how long a failed server is tried only after the others.
const failureCooldown = 30 * time.Second

// serverPicker picks a server for each connection attempt, and repeats none until all have been tried. The zero value is
// ready to use. It is not safe for concurrent use.
type serverPicker struct {
	tried  map[string]bool // in this round
	failed map[string]time.Time
	seed   maphash.Seed // see byPreference
}

// Pick returns the next server to try, or "" if there is none. again is true if every server has failed and a new round is starting.
//
// Announced servers come before configured ones, which may be aliases for the same servers or may no longer exist. Servers that
// failed recently come last.
func (p *serverPicker) Pick(announced, configured []string, now time.Time) (server string, again bool) {
	all := slices.Concat(announced, configured)
	if len(all) == 0 {
		return "", true
	}
	if !slices.ContainsFunc(all, func(s string) bool { return !p.tried[s] }) {
		clear(p.tried)
		again = true
	}
	var ranks [3][]string
	for i, s := range all {
		rank := 0
		switch at, failed := p.failed[s]; {
		case p.tried[s] || slices.Contains(all[:i], s):
			continue
		case failed && now.Sub(at) < failureCooldown:
			rank = 2
		case i >= len(announced):
			rank = 1
		}
		ranks[rank] = append(ranks[rank], s)
	}
	if len(ranks[0]) > 0 {
		return p.byPreference(ranks[0])[0], again
	}
	best := slices.IndexFunc(ranks[:], func(servers []string) bool { return len(servers) > 0 }) // at least one was not tried
	return ranks[best][rand.IntN(len(ranks[best]))], again                                      //nolint:gosec // load spreading, not security
}

// Preferred returns the announced servers that this agent would rather use than the current one, best first.
func (p *serverPicker) Preferred(announced []string, current string) []string {
	if len(announced) < 2 {
		return nil // there is nothing to balance, even if current is an alias
	}

	ordered := p.byPreference(announced)
	if i := slices.Index(ordered, current); i >= 0 {
		return ordered[:i]
	}

	return ordered
}

// byPreference returns servers in an order that is random for each picker, but doesn't change as servers come and go
// (rendezvous hashing).
func (p *serverPicker) byPreference(servers []string) []string {
	if p.seed == (maphash.Seed{}) {
		p.seed = maphash.MakeSeed()
	}

	return slices.SortedFunc(slices.Values(servers), func(a, b string) int {
		return cmp.Compare(maphash.String(p.seed, a), maphash.String(p.seed, b))
	})
}

// Restart starts a new round.
func (p *serverPicker) Restart() { clear(p.tried) }

// Fail records that a server can't be used, or that its connection was lost.
func (p *serverPicker) Fail(server string, wasConnected bool, now time.Time) {
	if p.tried == nil {
		p.tried, p.failed = map[string]bool{}, map[string]time.Time{}
	}
	if wasConnected {
		p.Restart()
	}
	maps.DeleteFunc(p.failed, func(_ string, at time.Time) bool { return now.Sub(at) >= failureCooldown })
	p.tried[server], p.failed[server] = true, now
}

// AnnouncedServers returns the addresses that the servers announce. Malformed
// ones are left out.
func (s *Snapshot) AnnouncedServers() []string {
	var out []string
	for _, data := range s.Items(Servers()) {
		var server struct {
			Address string `json:"address"`
		}
		if json.Unmarshal(data, &server) != nil {
			continue
		}
		if host, port, err := net.SplitHostPort(server.Address); err == nil && host != "" && port != "" {
			out = append(out, server.Address)
		}
	}
	return out
}
