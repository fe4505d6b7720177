package xds

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	discoverypb "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"

	"github.com/meshd/meshd/proxy/feed"
)

// retryRefused is the delay before rejected resources are offered again. The usual cause is a port in use.
const retryRefused = time.Second

// A session keeps one Envoy in sync with the latest plan. It moves to the next plan only after Envoy has responded to everything in the
// previous one, so intermediate changes are coalesced.
type session struct {
	server *server
	guest  *feed.Guest
	log    *slog.Logger
	send   func(*discoverypb.DeltaDiscoveryResponse) error

	watches map[Type]*watch
	nonce   uint64
	epochs  epochs
	// resumed indicates that Envoy has a mesh port from an earlier stream, and is about to request its dependencies.
	resumed bool

	delivery *feed.Delivery
	until    time.Time // when the translation expires
	access   map[string]access
	mesh     proto.Message // the listener, until its epochs are stamped
	target   map[Type]map[string]*discoverypb.Resource
	refused  string    // why the target isn't applied: a rejection by Envoy or a translation error
	retry    time.Time // when to offer it again
	logged   string

	addresses []netip.Addr // those that the target was translated with
}

// A watch tracks Envoy's subscription to one resource type, and the versions that it holds.
type watch struct {
	// names is nil for a wildcard subscription.
	names map[string]bool
	// held maps names to the versions sent. An empty version means unknown.
	held map[string]string
	// pending holds the names in each unacknowledged response, by nonce.
	pending map[string][]string
	// refused holds the rejected names, which are not offered again for now.
	refused  map[string]bool
	answered bool // a response has been sent; Envoy waits for the first one, even if it is empty
}

func newSession(s *server, guest *feed.Guest, log *slog.Logger, send func(*discoverypb.DeltaDiscoveryResponse) error) *session {
	return &session{server: s, guest: guest, log: log, send: send, watches: map[Type]*watch{}, epochs: epochs{}}
}

func (s *session) run(ctx context.Context, first *discoverypb.DeltaDiscoveryRequest, requests <-chan *discoverypb.DeltaDiscoveryRequest) error {
	poll := time.NewTicker(addressPoll)
	defer poll.Stop()

	s.take(ctx, first)
	for {
		changed := s.server.feed.Changed()
		if err := s.step(); err != nil {
			return err
		}
		var due <-chan time.Time
		if at := s.due(); !at.IsZero() && !s.waits() {
			due = time.After(min(time.Until(at), time.Minute)) // the clock may be adjusted in the meantime
		}
		select {
		case r, ok := <-requests:
			if !ok {
				return nil
			}
			s.take(ctx, r)
		case <-changed:
		case <-due:
		case <-poll.C:
			// Envoy connects from one of the host's addresses, which fails once the host has lost it.
			if addresses, err := s.server.addresses(); err == nil && !slices.Equal(addresses, s.addresses) {
				s.until = time.Now()
			}
		}
	}
}

// due returns when the target becomes outdated even if the plan doesn't change. Zero means never.
func (s *session) due() time.Time {
	if s.retry.IsZero() || !s.until.IsZero() && s.until.Before(s.retry) {
		return s.until
	}
	return s.retry
}

// waits reports whether an ACK or NACK from Envoy is outstanding.
func (s *session) waits() bool {
	for _, w := range s.watches {
		if len(w.pending) > 0 {
			return true
		}
	}
	return false
}

// take records a subscription, an ACK or NACK, or both.
func (s *session) take(ctx context.Context, r *discoverypb.DeltaDiscoveryRequest) {
	t := Type(r.GetTypeUrl())
	w := s.watches[t]
	if w == nil {
		w = &watch{held: map[string]string{}, pending: map[string][]string{}, refused: map[string]bool{}}
		if t != Clusters && t != Listeners {
			w.names = map[string]bool{}
		}
		s.watches[t] = w
	}
	if w.names != nil {
		for _, name := range r.GetResourceNamesSubscribe() {
			w.names[name] = true
			delete(w.held, name) // resubscribing requests the resource again
		}
		for _, name := range r.GetResourceNamesUnsubscribe() {
			delete(w.names, name)
			delete(w.held, name)
		}
	}
	maps.Copy(w.held, r.GetInitialResourceVersions())
	if version, ok := r.GetInitialResourceVersions()[meshPort]; ok && t == Listeners {
		s.epochs, s.resumed = parseEpochs(version), true
	}
	names, asked := w.pending[r.GetResponseNonce()]
	delete(w.pending, r.GetResponseNonce())
	if !asked || r.GetErrorDetail() == nil {
		return
	}
	for _, name := range names { // Envoy may have applied some of them
		w.held[name], w.refused[name] = "", true
	}
	s.refuse("Envoy: " + strings.Join(strings.Fields(r.GetErrorDetail().GetMessage()), " "))
	if s.logged != s.refused {
		s.logged = s.refused
		s.log.ErrorContext(ctx, "Envoy rejected part of its configuration; it will be resent", slog.String("cause", s.refused))
	}
}

func (s *session) refuse(cause string) {
	s.refused, s.retry = cmp.Or(s.refused, cause), time.Now().Add(retryRefused)
}

// step sends whatever is ready, and moves to the latest plan if nothing is in flight.
func (s *session) step() error {
	if err := s.advance(); err != nil || s.waits() {
		return err
	}
	newest, err := s.server.feed.Newest()
	if newest == nil {
		return err
	}
	if at := s.due(); newest == s.delivery && (at.IsZero() || time.Now().Before(at)) {
		return nil
	}
	s.delivery, s.refused, s.retry, s.until = newest, "", time.Time{}, time.Time{}
	for _, w := range s.watches {
		clear(w.refused)
	}
	if err := s.updateTarget(); err != nil {
		s.target = nil
		s.refuse(err.Error())
		s.guest.Answer(s.delivery, s.refused)
	}
	return s.advance()
}

// updateTarget translates the current delivery and makes it the target.
func (s *session) updateTarget() error {
	addresses, err := s.server.addresses()
	if err != nil {
		return err
	}
	out, err := Translate(Input{Plan: s.delivery.Plan, Leaves: s.delivery.Leaves, Now: time.Now(), IPv4Only: s.server.ipv4Only, Addresses: addresses})
	if err != nil {
		return err
	}
	s.addresses = addresses
	s.until, s.access, s.mesh = out.Until, out.access, out.Resources[Listeners][meshPort]
	s.target = map[Type]map[string]*discoverypb.Resource{}
	for t, all := range out.Resources {
		s.target[t] = make(map[string]*discoverypb.Resource, len(all))
		for name, m := range all {
			if s.target[t][name], err = resource(name, m); err != nil {
				return err
			}
		}
	}
	return nil
}

func resource(name string, m proto.Message) (*discoverypb.Resource, error) {
	packed, err := pack(m)
	if err != nil {
		return nil, fmt.Errorf("encode %s for Envoy: %w", name, err)
	}
	return &discoverypb.Resource{Name: name, Version: digest(packed.GetValue()), Resource: packed}, nil
}

// advance applies the target in make-before-break order. Each stage waits for Envoy to acknowledge the earlier ones, and Envoy acknowledges a
// cluster only once it has its endpoints and keys. A rejection blocks nothing, because a deny must not wait for a port in use.
func (s *session) advance() error {
	if s.target == nil {
		return nil
	}
	for _, stage := range []func() error{
		func() error { return s.put(Secrets, Clusters, Endpoints) },
		func() error { return s.put(Filters) }, // before the listeners, so surviving connections have passed the new policy
		s.putListeners,
		s.removeClusters,
	} {
		if err := stage(); err != nil || s.waits() {
			return err
		}
	}
	if s.refused != "" || s.complete() {
		s.guest.Answer(s.delivery, s.refused)
	}
	return nil
}

// put sends the subscribed resources of the given types that Envoy lacks.
func (s *session) put(types ...Type) error {
	for _, t := range types {
		w := s.watches[t]
		if w == nil {
			continue
		}
		response := &discoverypb.DeltaDiscoveryResponse{}
		for _, name := range slices.Sorted(maps.Keys(s.target[t])) {
			if r := s.target[t][name]; (w.names == nil || w.names[name]) && w.held[name] != r.GetVersion() && !w.refused[name] {
				response.Resources = append(response.Resources, r)
			}
		}
		if t == Listeners { // in one response, because a new one may need the port of an old one
			response.RemovedResources = s.surplus(t)
		}
		if err := s.respond(t, response); err != nil {
			return err
		}
	}
	return nil
}

func (s *session) putListeners() error {
	if s.resumed && (s.watches[Filters] == nil || s.watches[Secrets] == nil) {
		return nil
	}
	if s.mesh != nil && s.watches[Listeners] != nil {
		// Connections stay open while the old policy is in effect. They are reevaluated when Envoy accepts the new one.
		if filters := s.watches[Filters]; filters == nil || len(filters.refused) == 0 {
			s.epochs = s.epochs.next(s.access, time.Now())
		}
		stamped, err := s.epochs.stamp(s.mesh)
		if err != nil {
			return err
		}
		s.target[Listeners][meshPort], s.mesh = stamped, nil
	}
	return s.put(Listeners, Routes)
}

// removeClusters runs last, once no route uses the clusters. Envoy itself unsubscribes from what they and the listeners depended on.
func (s *session) removeClusters() error {
	if s.watches[Clusters] == nil || s.refused != "" || !s.complete() {
		return nil
	}
	return s.respond(Clusters, &discoverypb.DeltaDiscoveryResponse{RemovedResources: s.surplus(Clusters)})
}

func (s *session) surplus(t Type) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.watches[t].held)), func(name string) bool {
		return s.target[t][name] != nil || s.watches[t].refused[name]
	})
}

// complete reports whether all of the target was sent.
func (s *session) complete() bool {
	for t, all := range s.target {
		for name, r := range all {
			if w := s.watches[t]; w == nil || w.held[name] != r.GetVersion() {
				return false
			}
		}
	}
	return s.watches[Listeners] != nil && len(s.surplus(Listeners)) == 0
}

// respond sends a response. It skips an empty one, unless Envoy is waiting for the first response to a wildcard subscription.
func (s *session) respond(t Type, response *discoverypb.DeltaDiscoveryResponse) error {
	w, names := s.watches[t], slices.Clone(response.GetRemovedResources())
	for _, name := range names {
		delete(w.held, name)
	}
	for _, r := range response.GetResources() {
		names, w.held[r.GetName()] = append(names, r.GetName()), r.GetVersion()
		if endpoints := s.watches[Endpoints]; t == Clusters && endpoints != nil {
			delete(endpoints.held, r.GetName()) // a changed cluster waits for its endpoints again
		}
	}
	if len(names) == 0 && (w.answered || w.names != nil) {
		return nil
	}
	s.nonce++
	response.TypeUrl, response.Nonce = string(t), strconv.FormatUint(s.nonce, 10)
	w.pending[response.GetNonce()], w.answered = names, true
	return s.send(response)
}
