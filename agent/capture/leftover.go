package capture

import (
	"github.com/meshd/meshd/agent/netns"
)

// AddLeftover adds a problem if capture is off but its table exists in the calling thread's network. That happens when firewall
// rules saved during capture are restored. Detecting it requires CAP_NET_ADMIN, which the agent may no longer have.
func (s *Status) AddLeftover() {
	if s.Mode == Off && hasTable(tableName) {
		s.Problems = append(s.Problems, Problem{
			Text: "the nftables table " + table + " is still loaded and may blackhole traffic: remove it from your saved firewall rules and run meshctl capture off",
		})
	}
}

// RemoveLeftover removes the table that AddLeftover reports, if there is one. Call it only while capture is off.
func RemoveLeftover() error {
	if !hasTable(tableName) {
		return nil
	}
	return clean(netns.Namespace{})
}
