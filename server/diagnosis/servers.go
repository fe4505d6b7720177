package diagnosis

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

// Servers reports the health of each server. The queried server is omitted if it is healthy.
func Servers(asked string, members []client.Member) (f Findings) {
	led := slices.ContainsFunc(members, func(m client.Member) bool { return m.Leader })
	for _, m := range members {
		if m.Problem == "" && m.FeatureLevel > 0 && m.FeatureLevel < catalog.MinFeatureLevel {
			f = append(f, OldServer(m.Name, m.Version)...) // its other problems follow from this one
			continue
		}
		for _, text := range m.Broken {
			alert := client.Alert{Code: "server_broken", Severity: client.FactFail, Server: m.Name}
			f.addProblem(alert, "server "+m.Name, text, m.BrokenKinds[text])
		}
		if m.ClockWarning != "" {
			warning := client.Alert{Code: CodeClock, Severity: client.FactWarn, Server: m.Name}
			f.addProblem(warning, "server "+m.Name, m.ClockWarning)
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
			Summary: "no leader: snapshots and cleanup are paused until a server acquires the lock in " + members[0].Store,
		})
	default:
		f.Add(client.Alert{
			Code: "no_leader", Severity: client.FactFail, Summary: "no leader: changes are blocked",
			Remedy: "start enough servers to restore quorum; if they are permanently lost, see meshd server recover --help",
		})
	}
	return f
}

// OldServer reports a server that the cluster refuses because of its version.
func OldServer(name, version string) (f Findings) {
	f.Add(client.Alert{
		Code: "server_broken", Severity: client.FactFail, Server: name,
		Summary: "the cluster refuses server " + name, Cause: "it runs version " + version + ", which is too old", Remedy: catalog.UpgradeAdvice,
	}, "version")

	return f
}

func (f *Findings) failed(m client.Member, code, what, remedy string) {
	f.Add(client.Alert{Code: code, Severity: client.FactFail, Server: m.Name, Summary: "server " + m.Name + " " + what, Cause: m.Problem, Remedy: remedy})
}

func (f *Findings) isolated(m client.Member, what, remedy string) {
	f.Add(client.Alert{
		Code: "server_isolated", Severity: client.FactFail, Server: m.Name,
		Summary: "server " + m.Name + " " + what, Cause: "its last contact was " + m.Contact.String() + " ago", Remedy: remedy,
	})
}

func (f *Findings) onRaft(m client.Member, asked string, led bool) {
	const restartEmpty = "move the store directory out of its data_dir, and start it again"
	switch {
	case m.Problem != "" && !led: // only a leader can remove it
		f.failed(m, "server_down", "is not responding", "start the server, or check its log")
	case m.Problem != "":
		f.failed(m, "server_down", "is not responding", "check its log; if the server is permanently lost, run "+shell.Command("meshctl operator raft remove %s", m.Name))
	case m.State == client.StateDifferent:
		f.failed(m, "server_state", "has diverged from the leader's state", "stop it, "+restartEmpty)
	case m.Contact > 0:
		f.isolated(m, "has no leader", "check that the servers can reach each other on port 7401")
	case len(m.Strangers) > 0:
		f.failed(m, "server_strangers", "found another cluster's state at "+strings.Join(m.Strangers, "; "), "stop the server whose state you want to discard, "+restartEmpty)
	case !m.Voter:
		f.ok("server %s %s, non-voter", m.Name, m.Version)
	case m.Name != asked:
		f.ok("server %s %s", m.Name, m.Version)
	}
}

// onStore reports on a server that uses an external store. A store outage is reported through Broken.
func (f *Findings) onStore(m client.Member) {
	switch {
	case m.Problem != "":
		f.failed(m, "server_down", "is not responding", "check its log and port 7401; a failed server is removed from the list automatically")
	case m.Contact == 0:
		f.ok("server %s %s, state in %s", m.Name, m.Version, m.Store)
	case len(m.Broken) == 0:
		f.isolated(m, "is out of sync with "+m.Store, "check its log")
	}
}
