package consulapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"net/http"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	nomadsource "github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

const (
	// nomadFile persists the registrations of Connect services, so that their instances survive a restart of the agent.
	nomadFile = "consul-api-nomad.json"
	// placementTimeout is how long a registration waits for the agent to learn of its allocation. Nomad's client learns of it at the
	// same time, and gives up on a request after 5 s.
	placementTimeout = 2 * time.Second
	// restartDrain is how long an instance keeps draining after Nomad registers it again. For a restart in place, Nomad does that just
	// before it kills the tasks, and the allocation shows the restart only a moment later.
	restartDrain = 2 * time.Second
	// maxNomadChecks limits the checks of one registration. While Nomad updates a service, it has both the old and the new ones.
	maxNomadChecks = 128
	// grpcPort is Consul's default port for xDS. Nomad places Connect jobs only where it is reported, but only Envoy would use it.
	grpcPort = 8502
)

// debugConfig returns the settings in agent/self from which Nomad decides which jobs a client can run.
func debugConfig(h *Host) map[string]any {
	config := map[string]any{"ConnectEnabled": false, "GRPCPort": -1, "GRPCTLSPort": -1}
	if h.Nomad != nil {
		// Nomad reads the second port if it uses HTTPS for this API.
		config["ConnectEnabled"], config["GRPCPort"], config["GRPCTLSPort"] = true, grpcPort, grpcPort
		if dns := h.Nomad.host.DNS; dns.IsValid() {
			config["DNSPort"], config["DNSAddrs"] = dns.Port(), []string{"tcp://" + dns.String(), "udp://" + dns.String()}
		}
	}
	return config
}

// Allocations lists the Connect services on the host's Nomad client. The Watcher in agent/source/nomad implements it.
type Allocations interface {
	Proxies() (all []nomadsource.Proxy, known bool)
	ProxiesChanged() <-chan struct{}
	NamespaceOf(allocation string) string
	State() source.State
}

// NomadHost provides the parts of the agent that Nomad depends on. NewNomad and Load call none of its functions.
type NomadHost struct {
	Log         *slog.Logger
	Dir         statedir.Dir
	Allocations func() Allocations
	Services    func() *source.Snapshot
	Admission   func(source.Service) source.Admission
	// States returns the states of all of an instance's checks.
	States func(source.Service) []check.State
	// DNS, if valid, is what Nomad passes to the CNI plugin as the name server of transparent_proxy allocations.
	DNS netip.AddrPort
}

// Nomad holds the registrations that Nomad makes for Connect sidecars and gateways. They never define an instance, which comes from the
// job. They only say that this agent is to serve it and when to drain it, and which check IDs Nomad expects. It is safe for concurrent
// use. A nil Nomad rejects such registrations.
type Nomad struct {
	host    NomadHost
	changed changes.Signal
	writing sync.Mutex // serializes changes
	state   atomic.Pointer[nomadState]

	rejecting  sync.Mutex
	rejections []nomadsource.Rejection // oldest first; replaced, never modified
}

// A nomadState is immutable.
type nomadState struct {
	all         map[string]nomadRegistration // by service ID
	checkOwners map[string]string            // service IDs by check ID
}

func (n *Nomad) set(all map[string]nomadRegistration) {
	owners := map[string]string{}
	for id, r := range all {
		for _, c := range r.Checks {
			owners[c.ID] = id
		}
	}
	n.state.Store(&nomadState{all: all, checkOwners: owners})
}

func (n *Nomad) current() nomadState {
	if n == nil || n.state.Load() == nil {
		return nomadState{}
	}
	return *n.state.Load()
}

// A nomadRegistration has all that is needed to respond to Nomad's client, even while Nomad's servers are unavailable.
type nomadRegistration struct {
	// Service, Key and Origin are those of the allocation's Proxy. Namespace is the one that the request named.
	Service                catalog.Name
	Key, Origin, Namespace string
	// Echo lists the service and then its sidecar, if it has one, as Nomad expects to read them back.
	Echo   []api.AgentService
	Checks []nomadCheck
	// Deregistered is set from when Nomad removes the service until its allocation ends.
	Deregistered bool `json:",omitempty"`
	// drainUntil is set when Nomad registers a deregistered service again.
	drainUntil time.Time
}

type nomadCheck struct {
	ID, Name string
	Script   bool `json:",omitempty"`
}

// NewNomad returns a Nomad without registrations.
func NewNomad(host NomadHost) *Nomad { return &Nomad{host: host} }

// Load restores the previous process's registrations.
func (n *Nomad) Load() {
	var kept map[string]nomadRegistration
	data, err := n.host.Dir.Read(nomadFile)
	if err == nil {
		err = json.Unmarshal(data, &kept)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.host.Log.Error("ignoring the saved Connect registrations; their services are unavailable until Nomad registers them again", slog.Any("error", err))
		return
	}
	n.set(kept)
}

// Registered returns the service IDs that Nomad has registered. The value is false while the service must drain.
func (n *Nomad) Registered() map[string]bool {
	ids := map[string]bool{}
	for id, r := range n.registrations() {
		ids[id] = !r.Deregistered && !time.Now().Before(r.drainUntil)
	}
	return ids
}

// Changed returns a channel that is closed when Registered may have changed. Call it before Registered.
func (n *Nomad) Changed() <-chan struct{} { return n.changed.Next() }

func (n *Nomad) registrations() map[string]nomadRegistration { return n.current().all }

// edit passes a copy of the registrations to change, and saves the result. On error, nothing has changed.
func (n *Nomad) edit(change func(all map[string]nomadRegistration) error) error {
	n.writing.Lock()
	defer n.writing.Unlock()
	before := n.registrations()
	after := maps.Collect(maps.All(before))
	if err := change(after); err != nil || len(before)+len(after) == 0 || reflect.DeepEqual(before, after) {
		return err
	}
	data, err := json.Marshal(after)
	if err == nil {
		err = n.host.Dir.Write(nomadFile, data)
	}
	if err == nil {
		n.set(after)
		n.changed.Announce()
	}
	return err
}

// editOwn changes an existing registration that the caller owns. id may be the ID of its sidecar.
func (n *Nomad) editOwn(c *call, id string, change func(*nomadRegistration)) error {
	return n.edit(func(all map[string]nomadRegistration) error {
		key, r, ok := findRegistration(all, id)
		if !ok {
			return unknownService(id)
		}
		if err := c.who.owns(r.Service); err != nil {
			return err
		}
		r.Checks = slices.Clone(r.Checks)
		change(&r)
		all[key] = r
		return checkIDs(all, key)
	})
}

func findRegistration(all map[string]nomadRegistration, id string) (key string, r nomadRegistration, ok bool) {
	if r, ok = all[id]; !ok {
		id = strings.TrimSuffix(id, nomad.SidecarSuffix)
		r, ok = all[id]
	}
	return id, r, ok
}

// checkIDs rejects a registration whose checks could be mistaken for those of another allocation.
func checkIDs(all map[string]nomadRegistration, id string) error {
	if len(all[id].Checks) > maxNomadChecks {
		return fail(http.StatusBadRequest, "Invalid service: too many checks (the limit is %d)", maxNomadChecks)
	}
	for _, own := range all[id].Checks {
		if !strings.HasPrefix(own.ID, nomad.CheckPrefix) {
			return fail(http.StatusBadRequest, "Invalid check %q: the checks of a Connect service come from its Nomad job: add it there", own.ID)
		}
		for other, r := range all {
			if other != id && r.checkIndex(own.ID) >= 0 {
				return fail(http.StatusBadRequest, "Invalid check %q: another service has a check with this ID", own.ID)
			}
		}
	}
	return nil
}

func (r *nomadRegistration) checkIndex(id string) int {
	return slices.IndexFunc(r.Checks, func(c nomadCheck) bool { return c.ID == id })
}

// putCheck adds or replaces a check. It keeps the order, which tells checks with the same name apart.
func (r *nomadRegistration) putCheck(c nomadCheck) {
	if at := r.checkIndex(c.ID); at >= 0 {
		r.Checks[at] = c
	} else {
		r.Checks = append(r.Checks, c)
	}
}

func isNomadID(id string) bool { return strings.HasPrefix(id, nomad.ServicePrefix) }

// has reports whether an ID belongs to a registered Connect service or to its sidecar.
func (n *Nomad) has(id string) bool {
	_, _, ok := findRegistration(n.registrations(), id)
	return ok
}

// claims reports whether a registration is for an allocation's sidecar or gateway, or uses the ID of one.
func (n *Nomad) claims(o consul.Object) bool {
	o = o.Anew()
	id := cmp.Or(o.Text("ID"), o.Text("Name"), o.Text("Service"))
	if !isNomadID(id) {
		return false
	}
	_, placed := n.proxy(id)
	return placed || n.has(id) || o.Has("Kind") || o.Object("Connect").Object("SidecarService").Exists()
}

// proxy returns the Connect service that has the given ID, or whose sidecar has it.
func (n *Nomad) proxy(id string) (nomadsource.Proxy, bool) {
	if n != nil {
		all, _ := n.host.Allocations().Proxies()
		for _, p := range all {
			if id == p.ID || id == p.ID+nomad.SidecarSuffix {
				return p, true
			}
		}
	}
	return nomadsource.Proxy{}, false
}

var errNoNomad = &failure{http.StatusNotImplemented, "this agent cannot run Nomad's Connect jobs: add a nomad block to agent.hcl (see docs/reference/nomad-connect.md)"}

// notPlaced explains why the agent doesn't know a Connect service.
func (n *Nomad) notPlaced(id string) error {
	if cause := n.host.Allocations().State().Error; cause != "" {
		return fail(http.StatusServiceUnavailable, "the agent cannot read the allocations from Nomad: %s", cause)
	}
	return fail(http.StatusServiceUnavailable, "no allocation on this Nomad client has a Connect service with the ID %q: "+
		"check nomad.address and nomad.token_file in agent.hcl, and the variables in the service's name and port", id)
}

// awaitPlaced waits briefly for the agent to learn of a Connect service.
func (n *Nomad) awaitPlaced(ctx context.Context, id string) (nomadsource.Proxy, error) {
	ctx, cancel := context.WithTimeout(ctx, placementTimeout)
	defer cancel()
	for {
		changed := n.host.Allocations().ProxiesChanged()
		if p, ok := n.proxy(id); ok {
			return p, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nomadsource.Proxy{}, n.notPlaced(id)
		}
	}
}

// register records a registration that claims has accepted. The caller must own the service that the allocation really runs, whatever
// name the request gives.
func (n *Nomad) register(c *call, o consul.Object, replaceChecks bool) error {
	if n == nil {
		return errNoNomad
	}
	var sent api.AgentServiceRegistration
	if err := o.Decode(&sent); err != nil {
		return fail(http.StatusBadRequest, "Request decode failed: %v", err)
	}
	r, known := n.registrations()[sent.ID]
	if !known {
		p, err := n.awaitPlaced(c.Context(), cmp.Or(sent.ID, sent.Name))
		if err != nil {
			return err
		}
		if sent.ID != p.ID {
			return fail(http.StatusBadRequest, "Invalid service: the ID is reserved for a Nomad allocation")
		}
		r = nomadRegistration{Service: p.Service, Key: p.Key, Origin: p.Origin}
	}
	if err := c.who.owns(r.Service); err != nil {
		return err
	}
	if r.Namespace, r.Echo = cmp.Or(sent.Namespace, c.namespace()), echoOf(&sent); len(r.Echo) == 1 && sent.Kind == "" {
		return fail(http.StatusBadRequest, "Invalid service: the ID is reserved for a Connect service in a Nomad allocation")
	}
	return n.edit(func(all map[string]nomadRegistration) error {
		old := all[sent.ID]
		if r.Checks, r.Deregistered = nil, false; old.Deregistered {
			r.drainUntil = time.Now().Add(restartDrain)
			time.AfterFunc(restartDrain, n.changed.Announce)
		}
		for _, one := range append(api.AgentServiceChecks{sent.Check}, sent.Checks...) {
			if one != nil && one.CheckID != "" {
				r.putCheck(nomadCheck{ID: one.CheckID, Name: one.Name, Script: one.TTL != ""})
			}
		}
		for _, earlier := range old.Checks {
			if !replaceChecks && !old.Deregistered && r.checkIndex(earlier.ID) < 0 {
				r.putCheck(earlier)
			}
		}
		all[sent.ID] = r
		return checkIDs(all, sent.ID)
	})
}

// deregister drains the instance. Nomad calls it at the start of shutdown_delay, and the instance stays until its allocation ends.
func (n *Nomad) deregister(c *call, id string) error {
	return n.editOwn(c, id, func(r *nomadRegistration) { r.Deregistered = true })
}

func (n *Nomad) addCheck(c *call, service string, one consul.Check) error {
	return n.editOwn(c, service, func(r *nomadRegistration) {
		r.putCheck(nomadCheck{ID: one.ID, Name: one.Name, Script: one.Check.TTL != 0 && one.Type == ""})
	})
}

// ownerOfCheck returns the ID of the Connect service that has a check, or "".
func (n *Nomad) ownerOfCheck(id string) string { return n.current().checkOwners[id] }

func (n *Nomad) removeCheck(c *call, service, id string) error {
	return n.editOwn(c, service, func(r *nomadRegistration) {
		r.Checks = slices.DeleteFunc(r.Checks, func(one nomadCheck) bool { return one.ID == id })
	})
}

// forgetEnded removes the registrations of allocations that have ended, until ctx is done.
func (n *Nomad) forgetEnded(ctx context.Context) {
	if n == nil {
		return
	}
	allocations := n.host.Allocations()
	_ = changes.Follow(func(ctx context.Context) {
		err := n.edit(func(all map[string]nomadRegistration) error {
			if placed, known := allocations.Proxies(); known {
				maps.DeleteFunc(all, func(id string, _ nomadRegistration) bool {
					return !slices.ContainsFunc(placed, func(p nomadsource.Proxy) bool { return p.ID == id })
				})
			}
			return nil
		})
		if err != nil {
			n.host.Log.ErrorContext(ctx, "cannot remove the Connect registrations of stopped allocations", slog.Any("error", err))
		}
	}, allocations.ProxiesChanged, n.Changed)(ctx)
}
