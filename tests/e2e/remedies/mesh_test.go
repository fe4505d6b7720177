package remedies_test

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/meshd/meshd/tests/testutil/check"
)

type object = map[string]any

// A machine is a long-running program of a scenario. Its configuration is in NAME.json, and its output in NAME.log.
type machine struct {
	line   string
	config object
	cmd    *exec.Cmd
	kill   func() // also waits
}

func (s *scenario) define(name, line string, config object) {
	if old := s.machines[name]; old != nil {
		old.kill()
	}
	m := &machine{line: line, config: config, kill: func() {}}
	s.machines[name] = m
	s.Defer(func() { m.kill() })
}

func (s *scenario) machine(name string) *machine {
	if s.machines[name] == nil {
		s.Fatalf("unknown program %s", name)
	}
	return s.machines[name]
}

func (s *scenario) socket(name string) string { return filepath.Join(s.Getenv("sockets"), name) }

// server starts a server, and waits for it unless it is part of a cluster: server NAME [KEY=VALUE...].
func (s *scenario) server(args []string) {
	name, port := args[0], freePort()
	s.Setenv(name, fmt.Sprint("127.0.0.1:", port))
	s.define(name, "exec meshd server --config "+name+".json", object{
		"trust_domain": "mesh.test", "name": name, "data_dir": s.MkAbs(name), "admin_socket": s.socket(name),
		"bind": "127.0.0.1", "advertise": "127.0.0.1", "port": port, "peer_port": freePort(),
	})
	s.set(args)
	if s.machines[name].config["retry_join"] == nil {
		s.poll([]string{"ready", name}, "a running server", func(r result) bool { return r.code == 0 })
	}
}

// agent starts an agent and its proxy, and makes it the host that meshctl runs on: agent NAME [KEY=VALUE...].
func (s *scenario) agent(args []string) {
	name := args[0]
	feed, metrics := s.socket(name+".feed"), fmt.Sprint("127.0.0.1:", freePort())
	s.Setenv("agent", s.socket(name))
	s.Check(os.MkdirAll(s.MkAbs(name+".d"), 0o700))
	s.define(name, "exec meshd agent --config "+name+".json", object{
		"node_name": name, "advertise": "127.0.0.1", "data_dir": s.MkAbs(name), "services_dir": s.MkAbs(name + ".d"), "socket": s.socket(name),
		"join": object{"token_file": s.MkAbs(name + ".token")}, "metrics": object{"address": "off"},
		"proxy": object{"socket": feed, "mesh_address": "127.0.0.1", "mesh_port": freePort(), "metrics": metrics},
	})
	s.set(args)
	s.spawn([]string{name + "-proxy", "exec", "mesh-proxy", "--feed", feed, "--state", s.MkAbs(name + "-proxy"), "--metrics", metrics})
}

// host is like agent, but it joins the mesh: host NAME SERVICES [KEY=VALUE...].
func (s *scenario) host(args []string) {
	name := args[0]
	s.must([]string{"meshctl", "token", "join", "--node", name, "--services", args[1], ">", name + ".token"})
	s.agent(append([]string{name}, args[2:]...))
	s.until([]string{"is running configuration", "meshctl", "check", "--node", name, "--verbose"})
}

// pair starts the usual mesh: on host a, web calls api through $p1. On host b, api listens on $p2.
func (s *scenario) pair([]string) {
	s.server([]string{"s1"})
	s.app([]string{s.Getenv("p2")})
	s.must([]string{"service", "a", "web", "upstreams: [{service: api, local_port: " + s.Getenv("p1") + "}]"})
	s.must([]string{"service", "b", "api", "protocol: http, meta: {version: v1}, port: " + s.Getenv("p2")})
	s.host([]string{"b", "*"})
	s.host([]string{"a", "*"})
}

// set changes settings and restarts the program: set NAME KEY=VALUE... A value is JSON or a string, and an empty one removes the key.
func (s *scenario) set(args []string) {
	config := s.machine(args[0]).config
	for _, setting := range args[1:] {
		path, text, _ := strings.Cut(setting, "=")
		keys, block := strings.Split(path, "."), config
		for ; len(keys) > 1; keys = keys[1:] {
			inner, ok := block[keys[0]].(object)
			if !ok {
				inner = object{}
				block[keys[0]] = inner
			}
			block = inner
		}
		var value any
		if json.Unmarshal([]byte(text), &value) != nil {
			value = text
		}
		if block[keys[0]] = value; text == "" {
			delete(block, keys[0])
		}
	}
	s.write(args[0]+".json", check.Must(json.Marshal(config)))
	s.start(args[:1])
}

// spawn runs a command in the background: spawn NAME COMMAND...
func (s *scenario) spawn(args []string) {
	s.define(args[0], shellLine(args[1:]), nil)
	s.start(args[:1])
}

// start starts or restarts programs, each with an empty log.
func (s *scenario) start(names []string) {
	for _, name := range names {
		m := s.machine(name)
		m.kill()
		log := check.Must(os.Create(s.MkAbs(name + ".log")))
		cmd := s.command(context.Background(), m.line)
		cmd.Stdout, cmd.Stderr = log, log
		s.Check(cmd.Start())
		m.cmd, m.kill = cmd, func() {
			// The process hasn't been waited for, so its group ID is still ours.
			_, _ = cmd.Cancel(), cmd.Wait()
			m.kill = func() {}
		}
		s.Check(log.Close())
	}
}

// logTails returns the last lines of each program's log, which is deleted when the scenario ends.
func (s *scenario) logTails() string {
	const maxLines = 20

	var tails strings.Builder

	for _, name := range slices.Sorted(maps.Keys(s.machines)) {
		log, _ := os.ReadFile(s.MkAbs(name + ".log")) // a scenario may have removed it
		lines := slices.Collect(strings.Lines(string(log)))
		fmt.Fprintf(&tails, "==> %s.log <==\n%s", name, strings.Join(lines[max(len(lines)-maxLines, 0):], ""))
	}

	return tails.String()
}

// signal sends KILL, TERM, STOP or CONT to programs: signal SIGNAL NAME...
func (s *scenario) signal(args []string) {
	for _, name := range args[1:] {
		m := s.machine(name)
		if args[0] == "KILL" {
			m.kill()
			continue
		}
		s.Check(m.cmd.Process.Signal(map[string]os.Signal{"TERM": syscall.SIGTERM, "STOP": syscall.SIGSTOP, "CONT": syscall.SIGCONT}[args[0]]))
	}
}

// restartUnit is a stand-in for "systemctl restart" on the current host.
func (s *scenario) restartUnit(unit string) {
	host := filepath.Base(s.Getenv("agent"))
	s.start([]string{map[string]string{"meshd-agent": host, "mesh-proxy": host + "-proxy", "meshd-server": "s1"}[unit]})
}

// alert prints the alerts with one code, including those that are grouped under another alert.
func (s *scenario) alert(code string) result {
	r := s.execute([]string{"meshctl alerts -o json 2>/dev/null"})
	var all any
	if !r.reported() || json.Unmarshal([]byte(r.output), &all) != nil {
		return result{r.output, 1}
	}
	var text, others strings.Builder
	var walk func(any)
	walk = func(node any) {
		switch n := node.(type) {
		case []any:
			for _, child := range n {
				walk(child)
			}
		case object:
			if n["code"] == code {
				fmt.Fprintf(&text, "%v\nwhy: %v\nfix: %v\nrun: %v\n", n["summary"], n["cause"], n["remedy"], n["command"])
			} else if n["code"] != nil {
				fmt.Fprintln(&others, "other alert:", n["code"])
			}
			for _, child := range n {
				walk(child)
			}
		}
	}
	if walk(all); text.Len() > 0 {
		return result{text.String(), 3}
	}
	return result{others.String(), 0}
}
