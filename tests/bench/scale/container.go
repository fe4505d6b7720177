package main

import (
	"bufio"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
)

// standInEngine is a stand-in for Docker, whose own work would take most of a turn. It serves the part of Docker's API that the agent
// uses, and runs one container at a time: a process with its own network and mount namespaces.
type standInEngine struct {
	mu sync.Mutex
	// running is the response to an inspection, or nil.
	running object
	process *exec.Cmd
	// events is unbuffered, so that a row fails unless the agent follows it.
	events chan object
}

func newStandInEngine() *standInEngine { return &standInEngine{events: make(chan object)} }

func (e *standInEngine) current() object {
	e.mu.Lock()
	defer e.mu.Unlock()

	return e.running
}

func (e *standInEngine) handler() http.Handler {
	respond := func(out http.ResponseWriter, value any) { _ = json.NewEncoder(out).Encode(value) } // the agent reports a failure

	mux := http.NewServeMux()
	mux.HandleFunc("GET /_ping", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /containers/json", func(out http.ResponseWriter, _ *http.Request) {
		all := []object{}
		if running := e.current(); running != nil {
			all = append(all, running)
		}
		respond(out, all)
	})
	mux.HandleFunc("GET /containers/{id}/json", func(out http.ResponseWriter, req *http.Request) {
		if running := e.current(); running["Id"] == req.PathValue("id") {
			respond(out, running)
		} else {
			http.NotFound(out, req)
		}
	})
	mux.HandleFunc("GET /events", func(out http.ResponseWriter, req *http.Request) {
		for http.NewResponseController(out).Flush() == nil {
			select {
			case event := <-e.events:
				respond(out, event)
			case <-req.Context().Done():
				return
			}
		}
	})

	return mux
}

// announce changes the running container, and sends the event.
func (e *standInEngine) announce(ctx context.Context, running object, id any, action string) error {
	e.mu.Lock()
	e.running = running
	e.mu.Unlock()

	actor := object{"ID": id, "Attributes": object{"exitCode": "0"}}
	select {
	case e.events <- object{"Type": "container", "Action": action, "Actor": actor, "timeNano": time.Now().UnixNano()}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("the agent doesn't read the engine's events: %w", ctx.Err())
	}
}

// startContainer starts a container of the service new-$n, and waits for its first successful call.
func (w *world) startContainer(ctx context.Context) error {
	name := w.expand("new-$n")
	id := fmt.Sprintf("%x", sha256.Sum256([]byte(name)))

	// The agent recognizes a container's process by this mount.
	hostname := w.path("containers/" + id + "/hostname")
	if err := writeFile(hostname, []byte(name)); err != nil {
		return err
	}

	cmd := exec.Command("/proc/self/exe", containerCommand, hostname)
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS}
	cmd.Stderr = os.Stderr
	pipe, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	w.engine.process = cmd
	defer context.AfterFunc(ctx, func() { _ = pipe.Close() })()

	progress := bufio.NewScanner(pipe)
	if !progress.Scan() {
		return errors.New("the container didn't start")
	}

	labels := object{"mesh.service": name, "mesh.port": "8080", "mesh.protocol": "http", "mesh.upstream.echo": fmt.Sprint(newPort)}
	inspection := object{
		"Id": id, "Name": "/" + name, "Config": object{"Labels": labels},
		"State": object{"Status": "running", "Pid": cmd.Process.Pid, "StartedAt": time.Now()},
	}
	if err := w.engine.announce(ctx, inspection, id, "start"); err != nil {
		return err
	}
	if !progress.Scan() {
		return errors.New("the container couldn't call its upstream")
	}

	return nil
}

func (w *world) stopContainer(ctx context.Context) error {
	if err := w.engine.process.Process.Kill(); err != nil {
		return err
	}
	_ = w.engine.process.Wait() // reports the signal

	return w.engine.announce(ctx, nil, w.engine.current()["Id"], "die")
}

// runContainer is the process of a container. It prints a line once it listens, and another once it has called its upstream.
func runContainer(ctx context.Context, hostname string) error {
	if err := syscall.Mount(hostname, "/etc/hostname", "", syscall.MS_BIND, ""); err != nil {
		return fmt.Errorf("mount /etc/hostname: %w", err)
	}
	if out, err := exec.CommandContext(ctx, "ip", "link", "set", "lo", "up").CombinedOutput(); err != nil {
		return fmt.Errorf("enable loopback: %w: %s", err, out)
	}
	if err := serve("tcp", "127.0.0.1:8080", http.NotFoundHandler()); err != nil {
		return err
	}
	if _, err := io.WriteString(os.Stdout, "listening\n"); err != nil {
		return err
	}

	err := harness.Retry(ctx, ctx.Err, func() error { return call{newPort, http.StatusOK}.run(ctx, nil) })
	if err != nil {
		return err
	}
	_, err = io.WriteString(os.Stdout, "called\n")
	<-ctx.Done()

	return err
}
