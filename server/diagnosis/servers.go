package diagnosis

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

// Servers says how each server is. The one that was asked is left out if it is well.
func Servers(asked string, members []client.Member) (f Findings) {
	led := slices.ContainsFunc(members, func(m client.Member) bool { return m.Leader })
	for _, m := range members {
		for _, text := range m.Broken {
			f.addText(client.Alert{Code: "server_broken", Severity: client.FactFail, Server: m.Name}, "server "+m.Name, text)
		}
		if m.Store != "" {
			f.onStore(m)
		} else {
			f.onRaft(m, asked, led)
		}
	}
	switch {
	case len(members) == 0 || led:
	case members[0].Store != "":
		f.Add(client.Alert{
			Code: "no_leader", Severity: client.FactWarn,
			Summary: "no server leads: snapshots and clean-ups wait until one has the lock in " + members[0].Store,
		})
	default:
		f.Add(client.Alert{
			Code: "no_leader", Severity: client.FactFail, Summary: "no server leads: changes wait",
			Remedy: "start enough servers for a majority; if they are lost for good, see meshd server recover --help",
		})
	}
	return f
}

func (f *Findings) failed(m client.Member, code, what, remedy string) {
	f.Add(client.Alert{Code: code, Severity: client.FactFail, Server: m.Name, Summary: "server " + m.Name + " " + what, Cause: m.Problem, Remedy: remedy})
}

func (f *Findings) onRaft(m client.Member, asked string, led bool) {
	const startAnew = "move the folder store in its data_dir away, and start it"
	switch {
	case m.Problem != "" && !led: // only a leader can remove it
		f.failed(m, "server_down", "does not answer", "start it, or look at its log")
	case m.Problem != "":
		f.failed(m, "server_down", "does not answer", "its log; if it is gone for good, "+shell.Command("meshctl operator raft remove %s", m.Name))
	case m.State == client.StateDifferent:
		f.failed(m, "server_state", "has another state than the leader", "stop it, "+startAnew)
	case m.Contact > 0:
		f.failed(m, "server_isolated", "has had no leader for "+m.Contact.String(), "check that the servers reach each other at port 7401")
	case len(m.Strangers) > 0:
		f.failed(m, "server_strangers", "finds another cluster's state at "+strings.Join(m.Strangers, "; "), "stop the one that is to give up its state, "+startAnew)
	case !m.Voter:
		f.ok("server %s %s, has no vote", m.Name, m.Version)
	case m.Name != asked:
		f.ok("server %s %s", m.Name, m.Version)
	}
}

// onStore reports a server whose state is in an external store. Broken tells of the store's outage.
func (f *Findings) onStore(m client.Member) {
	switch {
	case m.Problem != "":
		f.failed(m, "server_down", "does not answer", "its log, and port 7401; a dead one leaves the list by itself")
	case m.Contact == 0:
		f.ok("server %s %s, state in %s", m.Name, m.Version, m.Store)
	case len(m.Broken) == 0:
		f.failed(m, "server_isolated", fmt.Sprintf("has not been in step with %s for %s", m.Store, m.Contact), "its log")
	}
}
