package registry

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	registerTimeout = 10 * time.Second
	minBackoff      = 250 * time.Millisecond
	maxBackoff      = 15 * time.Second
	// repeat is how often all registrations are resent. This repairs the servers' records if they were lost.
	repeat = 5 * time.Minute
)

// Registration converts a service into its registration for the servers. zone is the node's zone, or "" if it has none.
func Registration(s source.Service, node, zone, meshAddress string, health catalog.InstanceStatus) (*meshpb.Registration, error) {
	d := s.Definition
	instance := d.Instance(node, meshAddress)
	instance.Zone, instance.Binding, instance.Listing = zone, binding(s), s.Listed(meshAddress)
	instance.Tenancy = s.Tenancy
	if at := slices.IndexFunc(instance.Ports, func(p catalog.InstancePort) bool { return p.Default }); at >= 0 && s.Alias != "" {
		own := instance.Ports[at]
		instance.Ports = append(instance.Ports, catalog.InstancePort{Name: s.Alias, Port: own.Port, Protocol: own.Protocol, Alias: true})
	}

	ref := instance.Ref()
	for i := range instance.Ports {
		instance.Ports[i].Stage = s.Stages[instance.Ports[i].Name]
		instance.Ports[i].ServerName = proxy.ServerName(instance.Ports[i].Name, instance.ID, ref.Name, ref.Namespace)
		if s.EnforcesRole {
			instance.Ports[i].ServerName = proxy.RoleServerName(instance, instance.Ports[i].Name)
		}
	}

	r := &meshpb.Registration{}
	for _, part := range []struct {
		to    *[]byte
		value any
	}{{&r.Service, d.Service()}, {&r.Instance, instance}, {&r.Status, health}} {
		data, err := json.Marshal(part.value)
		if err != nil {
			return nil, fmt.Errorf("register %s: %w", source.Key(d), err)
		}
		*part.to = data
	}

	if s.Guest {
		r.Service = nil
	}

	return r, nil
}

// binding returns the value of catalog.Instance.Binding.
func binding(s source.Service) string {
	switch d := s.Definition; {
	case len(d.Service().Ports) == 0:
		return ""
	case s.Network.Name() != "":
		return s.Network.Name()
	case d.Address == catalog.DefaultAddress:
		return ""
	default:
		return d.Address
	}
}

// SyncConfig configures a Syncer.
type SyncConfig struct {
	Log *slog.Logger
	// Session is the session ID from the stream's Hello. A server accepts no registrations from a session that has left.
	Session string
	// Client returns a client for the server to register with, or nil if there is none, and a channel that is closed when that changes.
	Client func() (meshpb.MeshClient, <-chan struct{})
}

// Refusal explains why a server rejected an instance's registration.
type Refusal struct {
	Service  string `json:"service"`
	Instance string `json:"instance"`
	Reason   string `json:"reason"`
}

// SyncStatus reports whether the servers' records of this host are up to date.
type SyncStatus struct {
	// Current is set if a server has this host's latest registrations.
	Current  bool             `json:"current"`
	Position catalog.Position `json:"position,omitzero"`
	At       time.Time        `json:"at,omitzero"`
	Error    string           `json:"error,omitempty"`
	Refusals []Refusal        `json:"refusals,omitempty"`
}

// Syncer keeps the servers' records of this host in sync with its local services. It is safe for
// concurrent use.
type Syncer struct {
	cfg     SyncConfig
	wake    changes.Signal // wakes Run
	changed changes.Signal // signals a change to status

	// oldServer is a client whose server lacks UpdateRegistrations. Only Run uses it. The next release can drop it.
	oldServer meshpb.MeshClient

	mu sync.Mutex
	// registrations is nil until Update is called, and nothing is sent before then.
	registrations map[string]*meshpb.Registration
	crashes       []source.Crash
	version       uint64 // counts the changes to the two fields above
	attempted     uint64 // the version of the last request that has ended
	// unsent has the instances that were changed or removed since the last request.
	unsent map[string]bool
	// due is set if there is something to send, and complete if that must be everything.
	due, complete bool
	// answered has the instances that a server has responded to. It is nil before the first response.
	answered map[string]bool
	status   SyncStatus
	paused   bool
	sending  bool
}

// request is one attempt to register.
type request struct {
	*meshpb.RegisterRequest

	keys     []string // of the registrations
	version  uint64
	complete bool
}

// NewSyncer returns a Syncer that has nothing to send.
func NewSyncer(cfg SyncConfig) *Syncer {
	return &Syncer{cfg: cfg, unsent: map[string]bool{}, complete: true}
}

// Update sets the registrations of some instances, by source.Key, and removes those whose value is nil. It also replaces the recent
// crashes. Unchanged registrations are not resent. The first call must list all instances.
func (s *Syncer) Update(registrations map[string]*meshpb.Registration, crashes ...source.Crash) {
	s.mu.Lock()
	defer s.mu.Unlock()

	changed := s.registrations == nil || !slices.Equal(s.crashes, crashes)
	s.crashes = crashes

	if s.registrations == nil {
		s.registrations = map[string]*meshpb.Registration{}
	}

	for key, next := range registrations {
		if proto.Equal(s.registrations[key], next) {
			continue
		}

		changed = true
		s.unsent[key] = true

		s.registrations[key] = next
		if next == nil {
			delete(s.registrations, key)
		}
	}

	if changed {
		s.version++
		s.due, s.status.Current = true, false
		s.wake.Announce()
	}
}

// Retry resends all registrations. Call it when the cause of a rejection may have cleared.
func (s *Syncer) Retry() {
	s.schedule(true)
	s.wake.Announce()
}

// schedule makes Run send a request when it next wakes.
func (s *Syncer) schedule(complete bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.due, s.complete = true, s.complete || complete
}

// Pause stops sending until Resume is called. It returns once no request is in flight, so the server has responded
// to all registrations before the caller's next request. If ctx is done first, nothing is paused.
func (s *Syncer) Pause(ctx context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.paused = true
	for s.sending {
		changed := s.changed.Next()
		s.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		s.mu.Lock()
		if ctx.Err() != nil {
			s.paused = false
			s.wake.Announce()
			return fmt.Errorf("wait for the registration in progress: %w", context.Cause(ctx))
		}
	}
	return nil
}

// Flush waits until a request with the changes of every earlier Update has ended, even if it has failed: Status reports that. It
// doesn't wait without a server, or while sending is paused.
func (s *Syncer) Flush(ctx context.Context) error {
	s.mu.Lock()
	version := s.version
	s.mu.Unlock()

	for {
		changed := s.changed.Next()
		client, reconnected := s.cfg.Client()

		s.mu.Lock()
		done := s.attempted >= version || s.paused
		s.mu.Unlock()

		if done || client == nil {
			return nil
		}

		select {
		case <-changed:
		case <-reconnected:
		case <-ctx.Done():
			return fmt.Errorf("wait for the registration in progress: %w", context.Cause(ctx))
		}
	}
}

// Resume undoes Pause.
func (s *Syncer) Resume() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.paused, s.due, s.complete = false, true, true
	s.wake.Announce()
}

// Status returns the current sync status.
func (s *Syncer) Status() SyncStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.status
}

// Outcome returns why the servers rejected an instance, or whether they have yet to see it. Until a server first responds, no instance
// is pending, because the previous process may have registered it.
func (s *Syncer) Outcome(d catalog.Definition) (refusal string, pending bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, r := range s.status.Refusals {
		if r.Service == d.Ref().String() && r.Instance == d.InstanceID() {
			return r.Reason, false
		}
	}

	return "", s.answered != nil && !s.answered[source.Key(d)]
}

// Changed returns a channel that is closed when Status changes. Call it before Status.
func (s *Syncer) Changed() <-chan struct{} { return s.changed.Next() }

// Run sends each change, and all registrations on every new connection. It retries failures and rejections with jittered exponential
// backoff. It returns nil when ctx is done. Call it only once.
func (s *Syncer) Run(ctx context.Context) error {
	backoff := retry.Backoff{Min: minBackoff, Max: maxBackoff, Jitter: retry.Spread}

	var again, repair <-chan time.Time
	var previous, acceptedBy meshpb.MeshClient
	var reconnected <-chan struct{}

	for {
		wake := s.wake.Next()
		client, nextConnection := s.cfg.Client()

		// The same client returns after a pause of the store, which needs no burst of unchanged registrations. The servers may have
		// removed some in the meantime, though, so the next change sends them all.
		if reconnected != nextConnection || client != previous {
			s.mu.Lock()
			s.complete = true
			s.due = s.due || client != nil && client != acceptedBy
			s.mu.Unlock()
		}

		previous, reconnected = client, nextConnection

		if req, ok := s.next(client); ok {
			again, acceptedBy = nil, nil
			if s.send(ctx, client, req) {
				acceptedBy = client
				backoff.Reset()
			} else {
				again = time.After(backoff.Next())
			}

			if req.complete {
				repair = time.After(retry.Spread(repeat))
			}
		}

		select {
		case <-ctx.Done():
			return nil
		case <-wake:
		case <-reconnected:
		case <-again:
			s.schedule(false)
		case <-repair:
			s.schedule(true)
		}
	}
}

// next returns the request to send to a client, which may be nil, or false if there is none.
func (s *Syncer) next(client meshpb.MeshClient) (request, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !s.due || s.registrations == nil || client == nil || s.paused {
		return request{}, false
	}

	req := request{RegisterRequest: &meshpb.RegisterRequest{Session: s.cfg.Session}, version: s.version}
	req.complete = s.complete || client == s.oldServer

	// A response replaces all refusals, and any change may have cleared one.
	for _, r := range s.status.Refusals {
		s.unsent[r.Service+"/"+r.Instance] = true
		req.complete = req.complete || r.Service == "" // the server couldn't tell which instance it is
	}

	keys := maps.Keys(s.unsent)
	if req.complete {
		keys = maps.Keys(s.registrations)
	}

	for _, key := range slices.Sorted(keys) {
		if r := s.registrations[key]; r != nil {
			req.Registrations = append(req.Registrations, r)
			req.keys = append(req.keys, key)
		} else {
			req.Removed = append(req.Removed, key)
		}
	}

	for _, crash := range s.crashes {
		req.Crashes = append(req.Crashes, &meshpb.Crash{
			Service: crash.Service.String(), Instance: crash.Instance,
			UnixNano: crash.Time.UnixNano(), ExitCode: int64(crash.ExitCode),
		})
	}

	s.unsent = map[string]bool{}
	s.due, s.complete, s.sending = false, false, true

	return req, true
}

// send registers once; it reports whether everything was accepted.
func (s *Syncer) send(ctx context.Context, client meshpb.MeshClient, req request) bool {
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	call := client.UpdateRegistrations
	if req.complete {
		call = client.Register
	}

	resp, err := call(ctx, req.RegisterRequest)
	s.mu.Lock()
	defer s.mu.Unlock()
	defer s.changed.Announce()
	s.sending = false

	if !req.complete && status.Code(err) == codes.Unimplemented {
		s.oldServer, s.due = client, true
		s.wake.Announce()

		return true
	}

	s.attempted = req.version

	if err != nil {
		s.complete = true // any part of the request may have been applied
		if s.status.Error != err.Error() && ctx.Err() == nil {
			s.cfg.Log.WarnContext(ctx, "registration failed; retrying", slog.Any("error", err))
		}
		s.status.Error, s.status.Current = err.Error(), false
		return false
	}
	refusals := make([]Refusal, 0, len(resp.GetRefusals()))
	for _, wire := range resp.GetRefusals() {
		r := Refusal{Service: wire.GetService(), Instance: wire.GetInstance(), Reason: wire.GetReason()}
		refusals = append(refusals, r)
		if !slices.Contains(s.status.Refusals, r) {
			s.cfg.Log.ErrorContext(ctx, "the server rejected an instance registration", slog.String("service", r.Service),
				slog.String("instance", r.Instance), slog.String("reason", r.Reason))
		}
	}
	if req.complete {
		s.answered = make(map[string]bool, len(req.keys))
	}

	for _, key := range req.keys {
		s.answered[key] = true
	}

	for _, key := range req.GetRemoved() {
		delete(s.answered, key)
	}
	s.status = SyncStatus{
		Current: s.version == req.version, At: time.Now(), Refusals: refusals,
		Position: catalog.Position{Generation: resp.GetPosition().GetGeneration(), Revision: resp.GetPosition().GetRevision()},
	}
	return len(refusals) == 0
}
