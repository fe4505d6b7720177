package localapi

import (
	"cmp"
	"context"
	strict "encoding/json/v2"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// commandInterval is how often the agent checks whether commands have exited.
	commandInterval = 200 * time.Millisecond
	// commandTimeout is how long a command waits for its upstreams. It is shorter than the local API's request timeout.
	commandTimeout = 8 * time.Second
	// maxCommands limits the number of commands running at once.
	maxCommands = 256
	// firstUserPort is the lowest port that a user could listen on without the agent.
	firstUserPort = 1024
)

// Command is the request and response body of POST /v1/agent/commands. It makes the calling process
// and its descendants an instance of a service until the process exits.
type Command struct {
	// Service is "service" or "namespace/service".
	Service string `json:"service"`
	// Upstreams default to those in the service's file. They listen on 127.0.0.1, and an upstream without
	// a local port is assigned a free one.
	Upstreams []catalog.Upstream `json:"upstreams,omitempty"`
}

// Reasons for rejecting a command.
var (
	errCommandUser  = errors.New("not allowed")
	errCommandTaken = errors.New("conflict")
	errCommandLate  = errors.New("not ready")
)

// Commands is the source of the services that "meshctl run" creates. The zero value is ready to use.
type Commands struct {
	source.Latest
	mu sync.Mutex // serializes changes to the state
}

// Name implements source.Source.
func (*Commands) Name() string { return "commands" }

// Run implements source.Source.
func (c *Commands) Run(ctx context.Context) error {
	var again changes.Signal
	timer := time.AfterFunc(commandInterval, again.Announce)
	defer timer.Stop()
	return changes.Follow(func(context.Context) {
		if c.Update(); len(c.State().Services) > 0 {
			timer.Reset(commandInterval)
		}
	}, c.Changed, again.Next)(ctx)
}

// commandID returns an instance ID for a process. A later process with the same PID gets a different ID.
func commandID(pid int) string { return fmt.Sprintf("run-%d-%d", pid, procnet.Began(pid)) }

// Update adds commands, and forgets those that have exited.
func (c *Commands) Update(add ...source.Service) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var all []source.Service
	for _, s := range slices.Concat(c.State().Services, add) {
		if s.Workload != nil && s.Definition.ID == commandID(s.Workload.Ancestor) {
			all = append(slices.DeleteFunc(all, func(o source.Service) bool { return source.Key(o.Definition) == source.Key(s.Definition) }), s)
		}
	}
	c.Publish(source.State{Services: all})
}

// runCommand registers a command and responds once its upstreams are ready.
func (api *Server) runCommand(w http.ResponseWriter, r *http.Request) {
	var command Command
	var s source.Service
	peer := callerOf(r)
	err := strict.UnmarshalRead(http.MaxBytesReader(w, r.Body, maxReport), &command, strict.RejectUnknownMembers(true))
	if err == nil {
		s, err = api.defineCommand(r.Context(), command, peer)
	}
	if err == nil {
		api.cfg.Commands.Update(s)
		err = api.awaitCommand(r.Context(), s)
	}
	if err != nil {
		api.cfg.Log.WarnContext(r.Context(), "rejected a meshctl run request", slog.String("service", command.Service), slog.Any("user", peer.UID), slog.Any("error", err))
		reply(w, errorStatus(err, http.StatusBadRequest), apiError{Error: err.Error()})
		return
	}
	reply(w, http.StatusOK, Command{Service: s.Definition.Ref().String(), Upstreams: s.Definition.Upstreams})
}

// defineCommand builds the instance for a command. Root may run as any of the node's services. Other
// users may run only as a service whose workload block matches them.
func (api *Server) defineCommand(ctx context.Context, command Command, peer system.Peer) (s source.Service, err error) {
	name, err := catalog.ParseName(command.Service)
	pid := peer.PID
	switch {
	case err != nil:
		return s, err
	case api.cfg.Envoy: // it can't restrict a port to the command's processes
		return s, proxyhost.ErrEnvoy
	case procnet.Began(pid) == 0:
		return s, errors.New("the agent cannot see this process: run both in the same PID namespace")
	case len(api.cfg.Commands.State().Services) >= maxCommands:
		return s, fmt.Errorf("%w: %d commands are already running on this host", errCommandTaken, maxCommands)
	}
	allowed, services, upstreams := IsOwner(peer), api.cfg.Services.Snapshot(), command.Upstreams
	caller := new(procnet.Callers).Identify(proxy.Process{User: peer.UID, PID: pid})
	for _, file := range services.Services {
		if d := file.Definition; file.Lasting && d.Ref() == name {
			workload, _ := api.cfg.ResolveWorkload(d.Workload, services)
			if allowed = allowed || workload.Admits(caller); len(upstreams) == 0 {
				// A UDP port would be open to processes other than the command.
				upstreams = slices.DeleteFunc(slices.Clone(d.Upstreams), func(u catalog.Upstream) bool { return u.Protocol == catalog.ProtocolUDP })
				for i := range upstreams {
					u := &upstreams[i]
					u.LocalPort, u.LocalAddress, u.LocalSocket, u.LocalSocketMode = 0, "", "", ""
				}
			}
		}
	}
	if !allowed {
		return s, fmt.Errorf("%w: user %d can run as %s only if a service file on this host lists the user in its workload block", errCommandUser, peer.UID, name.Short())
	}
	if len(upstreams) == 0 {
		return s, fmt.Errorf("no service file on this host defines upstreams for %s: specify them with --upstream", name.Short())
	}
	if err := choosePorts(ctx, upstreams, IsOwner(peer)); err != nil {
		return s, err
	}
	s = source.Service{
		Definition: catalog.Definition{
			Namespace: name.Namespace, Name: name.Name, ID: commandID(pid), Upstreams: upstreams, Meta: map[string]string{"user": strconv.Itoa(int(peer.UID))},
		},
		Origin: fmt.Sprintf("process %d of user %d", pid, peer.UID), Workload: &proxy.Workload{Ancestor: pid},
		Guest: true, Drain: true, // it must not count as a serving instance
	}
	return s, s.Definition.Validate()
}

// choosePorts assigns a free port to each upstream that has none.
func choosePorts(ctx context.Context, upstreams []catalog.Upstream, root bool) error {
	for i, u := range upstreams {
		switch {
		case u.LocalAddress+u.LocalSocket != "":
			return fmt.Errorf("upstream %s: meshctl run does not support a custom local address or socket: use a port on %s", u.Service, catalog.DefaultAddress)
		case u.LocalPort == 0:
			l, err := new(net.ListenConfig).Listen(ctx, "tcp", catalog.DefaultAddress+":0")
			if err != nil {
				return fmt.Errorf("find a port for upstream %s: %w", u.Service, err)
			}
			defer l.Close() //nolint:errcheck // open until all are chosen, so that they differ
			upstreams[i].LocalPort = netip.MustParseAddrPort(l.Addr().String()).Port()
		case u.LocalPort < firstUserPort && !root:
			return fmt.Errorf("%w: upstream %s: only root can use ports below %d", errCommandUser, u.Service, firstUserPort)
		}
	}
	return nil
}

func (api *Server) awaitCommand(ctx context.Context, s source.Service) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	started := time.Now()
	for {
		// A port may still belong to a previous command whose exit hasn't been detected yet.
		err := api.commandState(s)
		if !errors.Is(err, errCommandLate) && (!errors.Is(err, errCommandTaken) || time.Since(started) > 2*proxyhost.SocketRetry) {
			return err
		}
		if !retry.Sleep(ctx, proxyhost.PlanGap) {
			return err
		}
	}
}

// commandState returns why the upstreams of a command don't work, or nil.
func (api *Server) commandState(s source.Service) error {
	d, services := s.Definition.WithDefaults(), api.cfg.Services.Snapshot()
	if problem := services.Problem(s.Origin); problem != "" {
		return fmt.Errorf("%w: %s", errCommandTaken, problem)
	}
	for _, r := range api.cfg.Registration().Refusals {
		if r.Instance == d.ID && r.Service == d.Ref().String() {
			return fmt.Errorf("%w: %s", errCommandUser, r.Reason)
		}
	}
	if !api.cfg.Planner.CanCall(d, api.cfg.View.Snapshot()) {
		return fmt.Errorf("%w: the certificate and upstreams for %s have not been received from a server (%s) → meshctl check --local",
			errCommandLate, d.Ref().Short(), cmp.Or(api.cfg.View.Status().Error, "no response yet"))
	}
	planned := api.cfg.Planner.State()
	for _, u := range d.Upstreams {
		name := plan.ListenerName(d.Ref(), u, "")
		var socket proxyhost.ListenerStatus
		if i := slices.IndexFunc(planned.Listeners, func(l proxyhost.ListenerStatus) bool { return l.Name == name }); i >= 0 {
			socket = planned.Listeners[i]
		}
		if socket.Waiting != "" {
			return fmt.Errorf("%w: upstream %s: %s", errCommandTaken, u.Ref().Short(), socket.Waiting)
		}
		// The socket is neither open nor waiting while our proxy still holds the port for another command.
		if !socket.Open || !slices.ContainsFunc(planned.Config.Listeners, func(l proxy.Listener) bool {
			return l.Name == name && slices.ContainsFunc(l.Workloads, func(w proxy.Workload) bool { return w.Ancestor == s.Workload.Ancestor })
		}) {
			return fmt.Errorf("%w: upstream %s is not in the proxy configuration → meshctl check --local", errCommandLate, u.Ref().Short())
		}
	}
	if !slices.ContainsFunc(api.cfg.Proxies.Status(), func(p feed.ProxyStatus) bool { return p.State == feed.Active && p.Current }) {
		return fmt.Errorf("%w: mesh-proxy has not applied the latest configuration → meshctl check --local", errCommandLate)
	}
	return nil
}
