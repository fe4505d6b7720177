//go:build integration

package adoption_test

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const (
	// steadyWrites is how many consecutive writes show that a state is stable.
	steadyWrites = 20
	// vacantWrites take longer to time out than a call waits for an address that is between hosts.
	vacantWrites = 4
)

// write is a log entry of testdata/untidy/redis_writer.py. Its hosts are empty if the call failed.
type write struct {
	// ID is the start time, in Unix nanoseconds.
	ID int64 `json:"id"`
	// Host acknowledged the write.
	Host string `json:"host"`
	// Before and After responded to the uncaptured control calls around the write.
	Before string `json:"before"`
	After  string `json:"after"`
}

// untidySite is the application in testdata/untidy.
type untidySite struct {
	*site
	// denied are the writers that must not reach the store.
	denied []string
	// unchecked has the time from which each writer's log is yet to be checked.
	unchecked map[string]time.Time
}

// TestUntidyHosts adopts Redis at a floating address, on hosts with two networks, source routing and an outbound firewall.
func TestUntidyHosts(t *testing.T) {
	meshd := programs.Deb(t)
	app := application{name: "untidy", machines: []string{"db1", "db2", "app", "ops"}, secondNetwork: true}
	s := &untidySite{site: startSite(t, app)}

	s.awaitHolder(t, "db1")
	s.run(t, "db2", "systemctl start keepalived")
	s.installPackage(t, meshd, app.machines...)
	s.enforceStore(t)

	s.run(t, "ops", "meshctl intention deny jobs store --replace --wait")
	s.denied = []string{"jobs"}
	s.unchecked = map[string]time.Time{"jobs": time.Now()}

	s.disturb(t, "failover while enforced", "db2", func() { s.failOver(t, "db1", "db2") })
	s.disturb(t, "reboot of the caller while enforced", "db2", func() { s.rebootUntidy(t, "app") })

	s.run(t, "ops", "meshctl adopt store --to closed --yes --watch 5s")
	s.run(t, "app", "systemctl enable --now legacy")
	s.denied = []string{"jobs", "legacy"}

	s.disturb(t, "firewall reload", "db2", func() {
		for _, name := range []string{"db1", "db2", "app"} {
			s.run(t, name, "ufw reload")
		}
	})
	s.disturb(t, "reboot of the standby", "db2", func() { s.rebootUntidy(t, "db1") })
	s.disturb(t, "reboot of the holder", "db1", func() { s.rebootUntidy(t, "db2") })
	s.disturb(t, "reboot of the caller while closed", "db1", func() { s.rebootUntidy(t, "app") })
	s.disturb(t, "failover while closed", "db2", func() { s.failOver(t, "db1", "db2") })
	s.disturb(t, "no holder", "db1", func() {
		s.run(t, "db1", "systemctl stop keepalived")
		s.run(t, "db2", "systemctl stop keepalived")
		s.awaitWrites(t, "web", vacantWrites, write{})
		s.run(t, "db1", "systemctl start keepalived")
	})
}

// enforceStore follows docs/guide/adopt.md up to the enforced stage.
func (s *untidySite) enforceStore(t *testing.T) {
	t.Helper()

	printed := s.run(t, "ops", "meshd init --advertise "+s.machines["ops"].Address+" --host db1= --host db2= --host app=")
	for _, line := range joinLine.FindAllStringSubmatch(printed, -1) {
		s.run(t, line[1], line[0]+" --discover")
	}
	s.awaitHolder(t, "db1")

	s.run(t, "ops", "meshctl adopt --all --to seen --yes")
	s.run(t, "db1", "meshd service accept --yes store")
	s.run(t, "db2", "meshd service accept --yes store")
	s.run(t, "app", "meshd service accept --yes web jobs")

	// This is the rule in docs/reference/adoption.md.
	s.run(t, "app", "ufw prepend allow out to 127.0.0.1 port 15100:16123 proto tcp")

	s.run(t, "ops", "meshctl adopt store --to routed --yes --watch 5s")
	s.run(t, "ops", "meshctl adopt store --to enforced --yes --watch 5s")
}

func (s *untidySite) failOver(t *testing.T, from, to string) {
	t.Helper()

	s.run(t, from, "systemctl stop keepalived")
	s.awaitHolder(t, to)
	s.run(t, from, "systemctl start keepalived")
}

// rebootUntidy reboots a machine, and checks that it is still untidy.
func (s *untidySite) rebootUntidy(t *testing.T, name string) {
	t.Helper()

	s.machines[name].Reboot()
	s.run(t, name, "systemctl start multi-user.target") // waits for the boot to finish
	s.run(t, name, "iptables --list-rules OUTPUT | grep 'OUTPUT DROP' && ip rule | grep 'lookup 101'")
}

// disturb runs steps, waits until writes reach the holder again, and checks what each host has stored since the last call.
func (s *untidySite) disturb(t *testing.T, name, holder string, steps func()) {
	t.Helper()

	steps()
	s.awaitHolder(t, holder)

	for _, writer := range append([]string{"web"}, s.denied...) {
		writes := s.writesSince(t, writer, s.unchecked[writer])
		s.unchecked[writer] = time.Unix(0, writes[len(writes)-1].ID+1)
		stored := s.storedWrites(writer)

		var passed, lost int
		for _, w := range writes {
			host, ok := stored[w.ID]

			switch {
			case w.Host != "" && w.Host != host:
				t.Errorf("%s: an acknowledged write of %s is missing: %+v", name, writer, w)
			case ok && slices.Contains(s.denied, writer):
				t.Errorf("%s: %s stored a denied write of %s: %+v", name, host, writer, w)
			case ok && host != w.Before && host != w.After:
				t.Errorf("%s: %s stored a write while direct calls didn't reach it: %+v", name, host, w)
			case ok:
				passed++
			case w.Before != "" && w.Before == w.After:
				lost++
			}
		}

		t.Logf("%s: %d of %d writes of %s were stored, and %d failed while direct calls worked",
			name, passed, len(writes), writer, lost)
	}
}

// awaitHolder waits until allowed writes reach a host, and denied ones fail although their control calls reach it.
func (s *untidySite) awaitHolder(t *testing.T, holder string) {
	t.Helper()

	s.awaitWrites(t, "web", steadyWrites, write{Before: holder, Host: holder, After: holder})
	for _, writer := range s.denied {
		s.awaitWrites(t, writer, steadyWrites, write{Before: holder, After: holder})
	}
}

// awaitWrites waits for a number of new, consecutive writes that equal want, except for their IDs.
func (s *untidySite) awaitWrites(t *testing.T, writer string, count int, want write) {
	t.Helper()

	start := time.Now()
	check.Within(t, check.Timeout, fmt.Sprintf("%s logs %+v", writer, want), func() string {
		writes := s.writesSince(t, writer, start)
		for _, w := range writes[max(len(writes)-count, 0):] {
			want.ID = w.ID
			if w != want {
				return fmt.Sprintf("got %+v", w)
			}
		}

		if len(writes) < count {
			return fmt.Sprintf("got only %d writes", len(writes))
		}

		return ""
	})
}

func (s *untidySite) writesSince(t *testing.T, writer string, start time.Time) (all []write) {
	t.Helper()

	log := check.Must(os.ReadFile(s.machines["app"].Path("share", writer+".log")))
	for line := range strings.Lines(string(log)) {
		if !strings.HasSuffix(line, "\n") {
			break // it is still being written
		}

		var w write
		check.NoError(t, json.Unmarshal([]byte(line), &w))

		if !time.Unix(0, w.ID).Before(start) {
			all = append(all, w)
		}
	}

	return all
}

// storedWrites returns the host that has each ID, including the writes whose acknowledgment was lost.
func (s *untidySite) storedWrites(writer string) map[int64]string {
	hosts := map[int64]string{}

	for _, name := range []string{"db1", "db2"} {
		list := s.machines[name].Must("redis-cli -s /var/lib/store/socket lrange " + writer + " 0 -1")
		for id := range strings.FieldsSeq(list) {
			hosts[check.Must(strconv.ParseInt(id, 10, 64))] = name
		}
	}

	return hosts
}
