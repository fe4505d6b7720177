package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/bench/load"
)

const (
	// The services listen below the ports that the kernel gives to connections.
	firstIdlePort   = 10_000
	maxIdleServices = 20_000
	// idlePoll is how often a host that starts is looked at.
	idlePoll = 20 * time.Millisecond
)

const idleAgentConfig = `servers      = ["127.0.0.1"]
node_name    = "idle"
advertise    = "127.0.0.1"
data_dir     = "%[1]s/agent"
services_dir = "%[1]s/services.d"
socket       = "%[1]s/agent.sock"
join {
  token_file = "%[1]s/join.token"
}
proxy {
  socket = "%[1]s/proxy.sock"
}
`

// idleHost is a server, an agent, its proxy and the sockets of its services, in a network of their own:
// an agent looks at all sockets of its network.
type idleHost struct {
	meshd, dir string
	out        idled

	server       *cluster
	agent, proxy *process
	sockets      []net.Listener
}

func (h *idleHost) path(name ...string) string { return filepath.Join(h.dir, filepath.Join(name...)) }

// run sends the result of the start to up, and keeps the host until ctx ends. It needs a goroutine of its own.
func (h *idleHost) run(ctx context.Context, up chan<- error) {
	runtime.LockOSThread() // for good: the thread ends with its network
	defer h.close()
	err := enterNewNetwork()
	if err == nil {
		err = h.prepare(ctx)
	}
	if err == nil {
		err = h.start(ctx)
	}
	up <- err
	<-ctx.Done()
}

// enterNewNetwork moves the calling thread to a network that has only loopback.
func enterNewNetwork() error {
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("make a network namespace: %w; run this part as root, or leave it out with -only", err)
	}
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	loopback, err := unix.NewIfreq("lo")
	if err == nil {
		loopback.SetUint16(unix.IFF_UP)
		err = unix.IoctlIfreq(fd, unix.SIOCSIFFLAGS, loopback)
	}
	return errors.Join(err, unix.Close(fd))
}

// prepare does all that comes before the agent's start.
func (h *idleHost) prepare(ctx context.Context) error {
	store, err := newMeshStore(h.meshd, h.dir, []string{"127.0.0.1"}, "")
	if err != nil {
		return err
	}
	if h.server, err = begin(ctx, meshName, store, 1); err != nil {
		return err
	}
	admin, err := store.admin(0)
	if err != nil {
		return err
	}
	join, err := admin.JoinToken(ctx, client.JoinTokenRequest{Node: "idle", Services: []string{"*"}})
	if err != nil {
		return err
	}
	if err := errors.Join(os.Mkdir(h.path("services.d"), 0o700), os.WriteFile(h.path("join.token"), []byte(join.Token), 0o600),
		os.WriteFile(h.path("agent.hcl"), fmt.Appendf(nil, idleAgentConfig, h.dir), 0o600)); err != nil {
		return err
	}
	for i := range h.out.Services {
		name, port := fmt.Sprint("service-", i), firstIdlePort+i
		socket, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
		if err != nil {
			return err
		}
		h.sockets = append(h.sockets, socket)
		if err := os.WriteFile(h.path("services.d", name+".hcl"), fmt.Appendf(nil, "service %q {\n  port = %d\n}\n", name, port), 0o600); err != nil {
			return err
		}
	}
	return nil
}

// start starts agent and proxy, and waits until the host is up.
func (h *idleHost) start(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, fillTimeout)
	defer cancel()
	began := time.Now()
	if h.agent, err = launch(h.path("agent.log"), h.meshd, "agent", "--config", h.path("agent.hcl")); err != nil {
		return err
	}
	proxy := filepath.Join(filepath.Dir(h.meshd), "mesh-proxy")
	if h.proxy, err = launch(h.path("proxy.log"), proxy, "--feed", h.path("proxy.sock"), "--state", h.path("proxy")); err != nil {
		return err
	}
	for {
		// A status costs the agent time, so it is asked only when the certificates are there.
		leaves, _ := os.ReadDir(h.path("agent", "leaves"))
		if err = fmt.Errorf("%d certificates", len(leaves)); len(leaves) > h.out.Services {
			if err = h.serves(ctx); err == nil {
				break
			}
		}
		if failed := errors.Join(h.alive(), rest(ctx, idlePoll+time.Since(began)/50)); failed != nil {
			return errors.Join(err, failed)
		}
	}
	h.out.Up = time.Since(began)
	h.out.Agent.Start, h.out.Proxy.Start, err = h.cpu()
	return err
}

// serves returns why not all services of the host can be called, or nil.
func (h *idleHost) serves(ctx context.Context) error {
	transport := &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", h.path("agent.sock"))
	}}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://agent/v1/agent/status", nil)
	if err != nil {
		return err
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return err
	}
	var s localapi.Status
	if err := errors.Join(json.NewDecoder(response.Body).Decode(&s), response.Body.Close()); err != nil {
		return err
	}
	passing := slices.DeleteFunc(s.Instances, func(i localapi.Instance) bool { return i.Health != catalog.HealthPassing })
	switch {
	case s.NotCalling() != "":
		return errors.New(s.NotCalling())
	case len(passing) != h.out.Services || !s.Registration.Current:
		return fmt.Errorf("%d instances are passing; the server has them: %t", len(passing), s.Registration.Current)
	case !slices.ContainsFunc(s.Proxies, func(p feed.ProxyStatus) bool { return p.Applied == s.Plan }):
		return errors.New("the proxy doesn't have the newest plan")
	default:
		return nil
	}
}

func (h *idleHost) cpu() (ofAgent, ofProxy time.Duration, err error) {
	if ofAgent, err = load.CPU([]int{h.agent.pid()}); err == nil {
		ofProxy, err = load.CPU([]int{h.proxy.pid()})
	}
	return ofAgent, ofProxy, err
}

func (h *idleHost) alive() error {
	return errors.Join(h.server.alive(), h.agent.alive(), h.proxy.alive())
}

// close ends what has begun. How that goes is not measured here.
func (h *idleHost) close() {
	for _, p := range []*process{h.agent, h.proxy} {
		if p != nil {
			_ = p.kill()
		}
	}
	_ = h.server.close()
	for _, socket := range h.sockets {
		_ = socket.Close()
	}
}
