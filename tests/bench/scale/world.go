package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// setupTimeout only stops a world that hangs while it starts.
const setupTimeout = 3 * time.Minute

// The addresses of meshd's agent and of Consul. Each world has its own network.
const (
	consulAddress = "127.0.0.1:8500"
	dnsAddress    = "127.0.0.1:7453"
)

// worldConfig says what a world runs.
type worldConfig struct {
	Name string
	// Scale is 1 for the usual size.
	Scale int
	// Consul runs Consul instead of meshd.
	Consul bool
	// Offline starts no daemons.
	Offline bool
	// Bin has the programs, and Dir is the working directory.
	Bin, Dir      string
	Limit, Linger time.Duration
}

// A world is one mesh or Consul cluster. It runs in a child process with its own network, mount and PID namespaces, because an
// agent's work depends on the sockets and processes that it can see.
type world struct {
	worldConfig

	meter      meter
	background background
	profile    *profile
	clients    map[endpoint]*http.Client

	vars   map[string]string
	serial int

	mesh    *agents.Mesh
	fleet   *agents.Fleet
	traffic atomic.Bool
	engine  *standInEngine

	agent, newAgent *daemon
	watcher         *watcher
	hasIntentions   bool // Consul gets them only for the rows that need them
}

// An order is a request to a world's process. Row is an index of allRows.
type order struct {
	Task task
	Row  int
	// Path is where taskProfile writes.
	Path string
}

type task int

const (
	taskBackground task = iota
	taskSetup
	taskTurn
	taskProfile
	taskCleanup
)

// An outcome is a world's response to its configuration, or to an order.
type outcome struct {
	Cost     cost
	Error    string
	TimedOut bool
}

func outcomeOf(used cost, err error) outcome {
	if err == nil {
		return outcome{Cost: used}
	}
	return outcome{used, err.Error(), errors.Is(err, errTimeLimit)}
}

// serveWorld reads a configuration and then orders from standard input, and writes each outcome to standard output.
func serveWorld(ctx context.Context) error {
	if err := machines.IsolateProcesses(); err != nil {
		return err
	}

	in, out := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	w := &world{}
	if err := in.Decode(&w.worldConfig); err != nil {
		return err
	}

	rows := allRows()
	for result := outcomeOf(cost{}, w.start(ctx)); ; {
		if err := out.Encode(result); err != nil {
			return err
		}

		var next order
		if err := in.Decode(&next); errors.Is(err, io.EOF) {
			return nil // which stops every process in the PID namespace
		} else if err != nil {
			return err
		}
		result = outcomeOf(w.obey(ctx, next, rows[next.Row]))
	}
}

func (w *world) obey(ctx context.Context, o order, r row) (used cost, err error) {
	if w.Consul {
		r, _ = r.forConsul()
	}

	w.traffic.Store(r.group.traffic)

	switch o.Task {
	case taskBackground:
		w.background, err = w.meter.recordBackground(ctx)
		return w.background.during(time.Minute).times(1.0 / 60), err
	case taskSetup:
		return cost{}, w.runUnmeasured(ctx, r.setup, false)
	case taskTurn:
		return w.turn(ctx, r)
	case taskProfile:
		return cost{}, w.writeProfile(ctx, r, o.Path)
	default:
		return cost{}, w.runUnmeasured(ctx, r.cleanup, false)
	}
}

func (w *world) start(ctx context.Context) error {
	if err := errors.Join(os.MkdirAll(w.Dir, 0o755), os.Chdir(w.Dir)); err != nil {
		return err
	}

	// Neither the user's contexts nor a proxy may direct a client elsewhere.
	path := os.Getenv("PATH")
	os.Clearenv()
	err := errors.Join(os.Setenv("PATH", path), os.Setenv("HOME", w.Dir), os.Setenv("MESH_ADDR", "unix://"+w.path(adminSocket)))
	if err != nil {
		return err
	}

	w.clients = map[endpoint]*http.Client{
		serverAPI: clientOf("unix", adminSocket), agentAPI: clientOf("unix", agentSocket), consulAPI: clientOf("tcp", consulAddress),
	}
	w.vars = w.names()

	switch {
	case w.Offline:
		return nil
	case w.Consul:
		return w.startConsul(ctx)
	default:
		return w.startMesh(ctx)
	}
}

func (w *world) path(name string) string { return filepath.Join(w.Dir, name) }

func clientOf(network, address string) *http.Client {
	return &http.Client{Transport: &http.Transport{
		DisableCompression:  true,
		MaxIdleConnsPerHost: parallelWrites,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, address)
		},
	}}
}

// send sends a request, whose line has the method and the path. It is safe for concurrent use.
func (w *world) send(ctx context.Context, to endpoint, line string, body []byte) (*http.Response, error) {
	method, path, _ := strings.Cut(line, " ")
	req, err := http.NewRequestWithContext(ctx, method, "http://localhost"+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if json.Valid(body) {
		req.Header.Set("Content-Type", "application/json")
	}

	return w.clients[to].Do(req)
}

// expand replaces each $NAME with a variable: one from [world.names], one that a response has set, or $n, which numbers the operations.
func (w *world) expand(text string) string {
	return os.Expand(text, func(name string) string {
		if value, ok := w.vars[name]; ok {
			return value
		}
		return "UNDEFINED_" + name // fails the step's check
	})
}

// content expands a text, or reads the file that it names as @FILE.
func (w *world) content(text string) ([]byte, error) {
	if file, ok := strings.CutPrefix(text, "@"); ok {
		return os.ReadFile(file)
	}
	return []byte(w.expand(text)), nil
}

// match verifies a step's output with a regular expression, whose named groups set variables.
func (w *world) match(s step, want string, out []byte) error {
	pattern, err := regexp.Compile("(?s)" + w.expand(want))
	if err != nil {
		return err
	}

	groups := pattern.FindSubmatch(out)
	if groups == nil {
		return fmt.Errorf("%s: the output doesn't match %q: %s", s, w.expand(want), excerpt(out))
	}
	for i, name := range pattern.SubexpNames() {
		if name != "" {
			w.vars[name] = string(groups[i])
		}
	}

	return nil
}

// writeFile creates a file and its directory. The file appears complete or not at all.
func writeFile(path string, content []byte) error {
	const temporary = ".next"
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(temporary, content, 0o600)); err != nil {
		return err
	}
	return os.Rename(temporary, path)
}

// file returns a step that writes a file.
func file(path, content string) action {
	return func(w *world, _ context.Context) error { return writeFile(w.expand(path), []byte(w.expand(content))) }
}

func remove(path string) action {
	return func(w *world, _ context.Context) error { return os.RemoveAll(w.expand(path)) }
}
