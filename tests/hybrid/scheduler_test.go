//go:build integration

package hybrid_test

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/machines"
)

// shutdownDelay is every job's. Within it, even a busy machine takes an instance out of service.
const shutdownDelay = 5 * time.Second

// job is one group in the mode bridge, with one task and one service of the job's name.
type job struct {
	name  string
	count int
	args  []string // of "app serve"
	tags  []string
}

type object = map[string]any

// spec is the job as Nomad's API takes and gives it.
func (j job) spec() object {
	return object{"ID": j.name, "Name": j.name, "TaskGroups": []object{{
		"Name": "main", "Count": j.count, "ShutdownDelay": shutdownDelay,
		"Update":   object{"Canary": 1, "MaxParallel": 2, "AutoPromote": true, "MinHealthyTime": 2 * time.Second},
		"Networks": []object{{"Mode": "bridge"}},
		"Services": []object{{"Name": "${NOMAD_JOB_NAME}", "Provider": "nomad", "Tags": j.tags, "CanaryTags": []string{"canary"}}},
		"Tasks": []object{{
			"Name": "app", "Driver": "raw_exec", "KillSignal": "SIGKILL", "Resources": object{"CPU": 20, "MemoryMB": 64},
			"Config": object{"command": bin + "/app", "args": append([]string{"serve"}, j.args...)},
		}},
	}}}
}

// scheduler is Nomad, or the stand-in. Both serve the API at 127.0.0.1:4646.
type scheduler interface {
	// run returns when the job is deployed: after a canary, two allocations at a time.
	run(job)
	stop(name string)
}

func (h *host) scheduler() scheduler {
	if _, err := exec.LookPath("nomad"); err == nil {
		return h.nomad("")
	}
	h.T.Log("no nomad in the PATH: a stand-in plays its API")
	s := &standIn{host: h, index: 1, changed: make(chan struct{})}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /v1/agent/self", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte(`{"stats":{"client":{"node_id":"n1"}}}`))
	})
	mux.HandleFunc("GET /v1/node/n1", func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(`{"ID":"n1"}`)) })
	mux.HandleFunc("GET /v1/node/n1/allocations", s.list)
	h.serve("127.0.0.1:4646", mux)
	return s
}

// nomad is a real one, server and client. It asks no cloud, and looks for no updates.
type nomad struct {
	*host
	daemon *machines.Process
}

func (h *host) nomad(settings string) *nomad {
	h.T.Log(strings.Split(h.must("nomad version"), "\n")[0])
	h.Write(fmt.Sprintf(`
data_dir             = "%[1]s"
disable_update_check = true
advertise {
  http = "%[2]s"
  rpc  = "%[2]s"
  serf = "%[2]s"
}
consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}
client {
  servers           = ["%[2]s"]
  network_interface = "eth0"
  cni_path          = "/opt/cni/bin:/usr/lib/cni"
  cpu_total_compute = 8000
  options           = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault" }
}
plugin "raw_exec" {
  config { enabled = true }
}
%[3]s`, h.must("d=$(mktemp -d /run/n.XXX); chmod 711 $d; echo $d"), h.Address, settings), 0o600, "nomad.hcl")
	// Apart from the client: if both restart at once, Nomad may fail allocations for want of its own keys.
	h.Start("nomad-server", "nomad", "agent", "-server", "-bootstrap-expect=1", "-data-dir", h.Path("nomad-server"),
		"-config", "nomad.hcl", "-config", h.Write("ports { http = 4656 }", 0o600, "nomad-server.hcl"))
	says(h.T, `"kid"`, h.output("curl -s 127.0.0.1:4656/.well-known/jwks.json"))
	n := &nomad{host: h}
	n.start()
	return n
}

func (n *nomad) start() {
	daemon := n.Start("nomad", "nomad", "agent", "-client", "-config", "nomad.hcl")
	n.daemon = daemon
	n.T.Cleanup(func() {
		if daemon.Running() {
			n.output("timeout 40 nomad node drain -self -enable -force -yes")()
		}
	})
	says(n.T, `"client":{"message":"ok"`, n.output("curl -sf 127.0.0.1:4646/v1/agent/health"))
}

func (n *nomad) run(j job) {
	data, err := json.Marshal(object{"Job": j.spec()})
	check.NoError(n.T, err)
	says(n.T, "ready", n.output("nomad node status"))
	n.must("nomad job run -json %s", n.Write(string(data), 0o600, "job.json"))
}

func (n *nomad) stop(name string) { n.must("nomad job stop -detach %s", name) }

// standIn is not Nomad. It runs tasks in network namespaces as Nomad does, and tells of them
// in the same order.
type standIn struct {
	*host
	mu          sync.Mutex
	index       int
	changed     chan struct{}
	allocations []*allocation
}

type allocation struct {
	ID, Namespace, TaskGroup, DesiredStatus, ClientStatus string
	CreateTime                                            int64
	Job, TaskStates                                       object
	DeploymentStatus                                      struct{ Canary bool }
	task                                                  *machines.Process
}

func (s *standIn) list(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if changed := s.changed; r.FormValue("index") == strconv.Itoa(s.index) {
		s.mu.Unlock()
		wait, _ := time.ParseDuration(r.FormValue("wait"))
		select {
		case <-changed:
		case <-time.After(wait):
		case <-r.Context().Done():
		}
		s.mu.Lock()
	}
	w.Header().Set("X-Nomad-Index", strconv.Itoa(s.index))
	if err := json.NewEncoder(w).Encode(s.allocations); err != nil && r.Context().Err() == nil {
		s.T.Log(err)
	}
}

func (s *standIn) change(do func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	do()
	close(s.changed)
	s.index, s.changed = s.index+1, make(chan struct{})
}

func (s *standIn) running(name string) []*allocation {
	return slices.DeleteFunc(slices.Clone(s.allocations), func(a *allocation) bool { return a.Job["ID"] != name || a.DesiredStatus != "run" })
}

func (s *standIn) run(j job) {
	old, placed := s.running(j.name), 0
	if len(old) > 0 {
		canary := s.place(j, true)
		<-time.After(2 * time.Second) // the job's MinHealthyTime
		s.change(func() { canary.DeploymentStatus.Canary = false })
		placed++
	}
	for two := range slices.Chunk(old, 2) {
		for end := min(placed+2, j.count); placed < end; placed++ {
			s.place(j, false)
		}
		s.end(two)
	}
	for ; placed < j.count; placed++ {
		s.place(j, false)
	}
}

func (s *standIn) place(j job, canary bool) *allocation {
	a := &allocation{
		ID: strings.ToLower(rand.Text()), Namespace: "default", TaskGroup: "main", DesiredStatus: "run", ClientStatus: "pending",
		CreateTime: time.Now().UnixNano(), Job: j.spec(),
	}
	a.DeploymentStatus.Canary = canary
	s.change(func() { s.allocations = append(s.allocations, a) })
	s.must("ip netns add %[1]s && ip -n %[1]s link set lo up", a.ID)
	task := s.Start(a.ID, "nsenter", append([]string{"--net=/run/netns/" + a.ID, bin + "/app", "serve"}, j.args...)...)
	s.change(func() {
		a.task, a.ClientStatus, a.TaskStates = task, "running", object{"app": object{"State": "running", "Events": []object{{"Type": "Started"}}}}
	})
	return a
}

func (s *standIn) stop(name string) { s.end(s.running(name)) }

func (s *standIn) end(all []*allocation) {
	for _, a := range all {
		s.change(func() { a.DesiredStatus = "stop" })
	}
	<-time.After(shutdownDelay)
	for _, a := range all {
		a.task.Kill(syscall.SIGKILL)
		s.must("ip netns del %s", a.ID)
		s.change(func() { a.ClientStatus = "complete" })
	}
}
