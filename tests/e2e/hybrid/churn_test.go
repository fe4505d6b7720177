//go:build integration

package hybrid_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func (h *host) count() string { return strconv.Itoa(len(strings.Fields(h.endpoints()))) }

// death is the end of one container: when it was killed, and when its caller knew.
type death struct{ killed, seen time.Time }

// TestFleetChurn kills and replaces random containers under load.
func TestFleetChurn(t *testing.T) {
	t.Parallel()
	s := newShipyard(t, docker)
	s.must("meshctl check --local --wait --agent-socket agent.sock") // the proxy has begun
	// Both processes will keep two descriptors of the mesh port, and the proxy will open its access log.
	limits := [2]int{descriptors(t, s.agent).other + 2, descriptors(t, s.proxy).other + 3}
	started, journal := 0, s.Write("", 0o600, "journal")
	start := func() string {
		started++
		name := fmt.Sprint("c", started)
		s.api(name, "--network none -l mesh.upstream.db=9191 -v "+journal+":/journal", "-journal /journal -work 15ms")
		return name
	}
	running := make([]string, check.Size(12, 50))
	for i := range running {
		running[i] = start()
	}
	becomes(t, strconv.Itoa(len(running)), s.vm.count)
	if held := descriptors(t, s.proxy); held.foreign < len(running) {
		t.Fatalf("the proxy has %+v with %d containers: the count at the end would prove nothing", held, len(running))
	}

	l, deaths := s.vm.load("GET", "POST"), map[string]death{}
	for end := time.Now().Add(check.Size(0, 5*time.Minute)); len(deaths) < 15 || time.Now().Before(end); {
		i, killed := rand.N(len(running)), time.Now()
		s.must("docker kill %s", running[i])
		becomes(t, "false", func() string {
			return strconv.FormatBool(slices.Contains(strings.Fields(s.vm.endpoints()), running[i]))
		})
		deaths[running[i]] = death{killed, time.Now()}
		s.must("docker rm %s", running[i])
		running[i] = start()
	}
	requests := l.stop()
	becomes(t, strconv.Itoa(len(running)), s.vm.count)
	s.clear()
	for i, p := range []*meshtest.Process{s.agent, s.proxy} {
		check.Within(t, patience, p.Name+" holds nothing of containers", func() string {
			held := descriptors(t, p)
			if held.foreign > 0 || held.transient > maxTransient || held.other > limits[i] {
				return fmt.Sprintf("%+v, want at most %d transient and %d other descriptors", held, maxTransient, limits[i])
			}
			return ""
		})
		t.Logf("%s: descriptors: %+v, with a limit of %d others", p.Name, descriptors(t, p), limits[i])
	}
	// The mesh port stays open for the connections of departed services.
	if left := s.status(); len(left.Instances) > 0 || len(left.Listeners) != 1 || left.Listeners[0].Name != "mesh" {
		t.Errorf("left: %+v %+v", left.Listeners, left.Instances)
	}
	s.judge(requests, deaths)
}

// judge compares what the client saw with where the proxy sent each request, and with what
// the applications read.
func (s shipyard) judge(requests []request, deaths map[string]death) {
	read, sentTo := map[string]int{}, map[string][]string{}
	for path := range strings.FieldsSeq(s.must("cat journal")) {
		read[path]++
	}
	for line := range strings.Lines(s.must("cat proxy/access.log")) {
		var entry struct{ Path, Endpoint string }
		check.NoError(s.T, json.Unmarshal([]byte(line), &entry))
		sentTo[entry.Path] = append(sentTo[entry.Path], entry.Endpoint)
	}
	var inside, unread int
	for _, r := range requests {
		dying := false
		for _, instance := range sentTo[r.path] {
			d, dead := deaths[instance]
			if dying = dead && r.ended.After(d.killed); dead && r.began.After(d.seen) {
				s.T.Errorf("%+v went to %s after its end was seen", r, instance)
			}
		}
		switch {
		case r.method == http.MethodPost && read[r.path] > 1:
			s.T.Errorf("%+v arrived twice", r)
		case r.failure == "" && slices.Contains(sentTo[r.path], r.answer):
		case r.failure != "502 upstream-reset" || !dying:
			s.T.Errorf("%+v, sent to %v, was in no container that was killed", r, sentTo[r.path])
		case read[r.path] > 0:
			inside++
		default:
			unread++
		}
	}
	s.T.Logf("%d containers killed, %d requests; lost with them: %d that the application had read, %d in its socket", len(deaths), len(requests), inside, unread)
}

type held struct{ foreign, transient, other int }

// maxTransient allows for the engine's event stream, two idle connections to it, and the subscription to address changes.
const maxTransient = 4

// isTransient reports whether a socket is one that the agent opens and closes as it goes, so that a baseline may or may not include it.
func isTransient(socket int) bool {
	remote, _ := unix.Getpeername(socket)

	switch address := remote.(type) {
	case *unix.SockaddrNetlink:
		return true
	case *unix.SockaddrInet4:
		return address.Port == 2375 // the engine; see newShipyard
	default:
		return false
	}
}

// descriptors counts those of a process. Foreign ones keep another network alive.
func descriptors(t *testing.T, p *meshtest.Process) (h held) {
	t.Helper()
	dir := fmt.Sprintf("/proc/%d/", p.PID())
	entries, err := os.ReadDir(dir + "fd")
	check.NoError(t, err)
	process, err := unix.PidfdOpen(p.PID(), 0)
	check.NoError(t, err)
	defer unix.Close(process) //nolint:errcheck // only read
	own, _ := os.Readlink(dir + "ns/net")
	for _, e := range entries {
		target, _ := os.Readlink(dir + "fd/" + e.Name())
		number, _ := strconv.Atoi(e.Name())
		transient := false
		if socket, err := unix.PidfdGetfd(process, number, 0); err == nil {
			transient = isTransient(socket)
			if network, err := unix.IoctlRetInt(socket, unix.SIOCGSKNS); err == nil {
				target, _ = os.Readlink(fmt.Sprint("/proc/self/fd/", network))
				_ = unix.Close(network)
			}
			_ = unix.Close(socket)
		}

		switch {
		case strings.HasPrefix(target, "net:") && target != own:
			h.foreign++
		case transient:
			h.transient++
		default:
			h.other++
		}
	}
	return h
}

// TestFleetStop: "docker stop" costs no request. The engine tells of it only after the signal.
// So a request that can't be repeated is safe if the application serves on for a moment.
func TestFleetStop(t *testing.T) {
	t.Parallel()
	s := newShipyard(t, docker)
	for flags, methods := range map[string][]string{"-grace 0s": {"GET"}, "-grace 5s": {"GET", "POST"}} {
		for _, name := range []string{"c1", "c2", "c3"} {
			s.api(name, "", "-work 5ms "+flags)
		}
		becomes(t, "c1 c2 c3", s.vm.endpoints)
		l := s.vm.load(methods...)
		for _, name := range check.Size("123", "123123") {
			s.must("docker stop c%c && docker start c%[1]c", name)
			becomes(t, "c1 c2 c3", s.vm.endpoints)
			l.more()
		}
		l.lossless(fmt.Sprint("docker stop, ", flags, methods))
		s.clear()
	}
}

// stays fails if the endpoints of a host change within some time.
func (h *host) stays(want string) {
	h.T.Helper()
	end := time.Now().Add(check.Size(5*time.Second, time.Minute))
	for tick := time.Tick(100 * time.Millisecond); time.Now().Before(end); <-tick {
		if got := h.endpoints(); got != want {
			h.T.Fatalf("endpoints %q, want %q", got, want)
		}
	}
}

// TestFleetEngineAway: nothing is deregistered, not even by an agent that restarts meanwhile.
func TestFleetEngineAway(t *testing.T) {
	t.Parallel()
	s := newShipyard(t, docker)
	s.api("dies", "", "")
	s.api("returns", "--restart always", "")
	s.api("stays", "", "")
	becomes(t, "dies returns stays", s.vm.endpoints)
	pids := strings.Fields(s.must("docker inspect -f '{{.State.Pid}}' dies returns"))
	l := s.vm.load("GET", "POST")
	s.daemon.Stop(t, patience)
	says(t, "is not responding; keeping its 3 instances", s.check)
	s.agent.Kill()
	s.startAgent()
	s.vm.stays("dies returns stays")
	l.lossless("engine away")

	s.must("kill -9 %s %s", pids[0], pids[1])
	becomes(t, "stays", s.vm.endpoints)
	s.start()
	becomes(t, "returns stays", s.vm.endpoints)
	s.answers("returns")
	s.must("meshctl check --local --wait --agent-socket agent.sock") // "dies" would be critical
}

func apiJob(name, version string, count int) job {
	return job{name: name, count: count, args: []string{"-name", version, "-work", "5ms"}, tags: []string{"mesh.service=api", "mesh.port=8080", "mesh.protocol=http"}}
}

// TestFleetRedeploy: tasks end by SIGKILL, so no request fails only if each instance is out
// before its task is told.
func TestFleetRedeploy(t *testing.T) {
	t.Parallel()
	f := newFleet(t)
	vm, client := f.caller(), f.host("nomad")
	scheduler := client.nomad("")
	client.join("nomad {}")
	scheduler.run(apiJob("api", "v1", 4))
	becomes(t, "4", vm.count)
	old, l := strings.Fields(vm.endpoints()), vm.load("GET", "POST")
	scheduler.run(apiJob("api", "v2", 4))
	becomes(t, "4 of 4", func() string { return fmt.Sprint(vm.count(), " of ", len(client.status().Instances)) })
	if answers := l.lossless("redeploy"); answers["v1"] == 0 || answers["v2"] == 0 {
		t.Errorf("answers: %v", answers)
	}
	if now := vm.endpoints(); slices.ContainsFunc(old, func(id string) bool { return strings.Contains(now, id) }) {
		t.Errorf("instances %s, and before %v", now, old)
	}
}

func TestFleetNomadAway(t *testing.T) {
	t.Parallel()
	f := newFleet(t)
	vm, client := f.caller(), f.host("nomad")
	scheduler := client.nomad("")
	connect := func() (cut func()) {
		return client.relay("127.0.0.1:4700", func() (net.Conn, error) { return client.Dial("127.0.0.1:4646") }, func(*http.Request) {})
	}
	cut := connect()
	client.join(`nomad { address = "http://127.0.0.1:4700" }`)
	scheduler.run(apiJob("first", "first", 2))
	becomes(t, "2", vm.count)
	before, l := vm.endpoints(), vm.load("GET", "POST")
	cut()
	says(t, "source nomad is not responding; keeping its 2 instances", client.check)
	client.agent.Kill()
	client.startAgent()
	vm.stays(before)
	l.lossless("Nomad away")

	scheduler.stop("first")
	scheduler.run(apiJob("second", "second", 1))
	connect()
	becomes(t, "1", func() string { return strconv.Itoa(len(client.status().Instances)) })
	becomes(t, "second", vm.output("app call http 9191"))
}
