package rpc

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	strict "encoding/json/v2"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/internal/ownership"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/timeline"
	"github.com/meshd/meshd/server/topic"
)

// Transaction costs: reading a record takes one check, and writing it takes one more operation.
const (
	opsPerNode     = 4 // the node's record, identity and lease, the namespace
	opsPerService  = 8 // the service, what the servers remember about it, its owner, and its egress rules
	opsPerInstance = 4 // instance and status
	// chunkBytes leaves room for keys and for the records of the node.
	chunkBytes = store.MaxBytes - 32<<10
)

// registration is one parsed registration from a request.
type registration struct {
	key      catalog.InstanceKey
	service  catalog.Service
	instance catalog.Instance
	raw      *meshpb.Registration
}

// registrar writes the instances that nodes register, and removes them when a node leaves.
type registrar struct {
	state *state.State
	log   *slog.Logger
	auth  *authenticator
	cpu   cpuTurns
	// streamOf returns a node's stream, or nil. left is called after a node has left the mesh.
	streamOf func(node string) *stream
	left     func(node string)
	// timeline receives the crashes that nodes report. It may be nil.
	timeline *timeline.Timeline
}

// Register handles the RPC of that name. Each instance is written atomically (service, instance and status), and only if it has changed. A
// service's instances are written together, up to the transaction size limit. If partial is set, it handles UpdateRegistrations.
func (s *registrar) Register(ctx context.Context, req *meshpb.RegisterRequest, partial bool) (*meshpb.RegisterResponse, error) {
	c, err := s.auth.authenticate(ctx, acl.Register)
	if err != nil {
		return nil, err
	}
	if n := max(len(req.GetRegistrations()), len(req.GetRemoved())); n > maxRegistrations {
		return nil, tooManyInstances(c.node, n)
	}
	before := s.state.Snapshot()
	if err := s.holds(before, c.node, req.GetSession()); err != nil {
		return nil, err
	}
	if s.timeline != nil {
		for _, event := range crashEvents(before, c.node, req.GetCrashes(), time.Now()) {
			s.timeline.Record(event)
		}
	}
	ctx = state.ShareBarrier(ctx) // an agent sends all of its services, and most are unchanged
	response := &meshpb.RegisterResponse{}
	var wanted map[catalog.Name][]registration
	var keep map[catalog.InstanceKey]bool
	s.cpu.run(func() { wanted, keep, response.Refusals = parseRegistrations(c.node, req.GetRegistrations()) })

	if partial {
		if err := checkRoom(before, c.node, keep, req.GetRemoved()); err != nil {
			return nil, err
		}
	}
	for _, service := range slices.SortedFunc(maps.Keys(wanted), catalog.Name.Compare) {
		for chunk := range chunks(wanted[service]) {
			refusals, err := s.registerChunk(ctx, c, req.GetSession(), chunk, keep)
			if err != nil {
				return nil, rpcerr.FromStore(s.log, err, "register "+service.Short()+" on node "+c.node)
			}
			response.Refusals = append(response.Refusals, refusals...)
		}

		if err := ownership.Enforce(ctx, s.state, service); err != nil {
			return nil, rpcerr.FromStore(s.log, err, "register "+service.Short()+" on node "+c.node)
		}
	}
	candidates := instancesOn(s.state.Snapshot(), c.node)
	if partial {
		candidates = slices.Values(namedInstances(s.state.Snapshot(), c.node, req.GetRemoved(), response.GetRefusals()))
	}

	var late error
	err = removeAmong(ctx, s.state, c.node, candidates, func(r state.Reader, key catalog.InstanceKey) bool {
		late = s.holds(r, c.node, req.GetSession())
		return late == nil && !keep[key]
	})
	if err := cmp.Or(err, late); err != nil {
		return nil, rpcerr.FromStore(s.log, err, "remove old instances of node "+c.node)
	}
	if !partial {
		if err := deleteOffline(ctx, s.state, before, state.OfflineOn(before, c.node)); err != nil {
			return nil, rpcerr.FromStore(s.log, err, "remove old instances of node "+c.node)
		}
	}
	response.Position = topic.WirePosition(s.state.Snapshot().Position())
	return response, nil
}

func tooManyInstances(node string, count int) error {
	return rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest,
		"too many instances: %d on node %s, the limit is %d", count, node, maxRegistrations)
}

// checkRoom rejects an update that would take a node over its limit of instances.
func checkRoom(snapshot *state.Snapshot, node string, sent map[catalog.InstanceKey]bool, removed []string) error {
	count := 0
	for key := range sent {
		if _, known := state.Instances.Get(snapshot, key); !known {
			count++
		}
	}

	if count == 0 {
		return nil
	}

	count += snapshot.CountInstancesOn(node) - len(namedInstances(snapshot, node, removed, nil))
	if count > maxRegistrations {
		return tooManyInstances(node, count)
	}

	return nil
}

// namedInstances returns the stored instances of a node that an update removes, or that it was refused.
func namedInstances(snapshot *state.Snapshot, node string, removed []string, refusals []*meshpb.Refusal) (keys []catalog.InstanceKey) {
	names := slices.Clone(removed)
	for _, refused := range refusals {
		names = append(names, refused.GetService()+"/"+refused.GetInstance())
	}

	slices.Sort(names)

	for _, name := range slices.Compact(names) {
		parts := strings.Split(name, "/")
		if len(parts) != 3 {
			continue
		}

		key := catalog.InstanceKey{Service: catalog.Name{Namespace: parts[0], Name: parts[1]}, Node: node, ID: parts[2]}
		if _, stored := state.Instances.Get(snapshot, key); stored {
			keys = append(keys, key)
		}
	}

	return keys
}

// holds rejects a session that doesn't hold its node's lease, so that requests sent before the node left or a successor connected have no
// effect. If r is a transaction, it then depends on the lease.
func (s *registrar) holds(r state.Reader, node, session string) error {
	if session == "" {
		return nil // a client that has no stream
	}
	switch lease, ok := state.Leases.Get(r, node); {
	case deferredFor(s.streamOf(node), session, lease.Value):
	case !ok:
		return rpcerr.Refuse(codes.Aborted, meshpb.ReasonLeft, "node %s has left: it must reconnect to rejoin the mesh", node)
	case lease.Err == nil && lease.Value.Session != session:
		return rpcerr.Refuse(codes.Aborted, meshpb.ReasonSuperseded, "another agent for node %s has connected in the meantime", node)
	}
	return nil
}

// parseRegistrations parses a node's registrations and groups them by service. It also returns the instances to keep and the rejected
// registrations.
func parseRegistrations(node string, all []*meshpb.Registration) (wanted map[catalog.Name][]registration, keep map[catalog.InstanceKey]bool, refusals []*meshpb.Refusal) {
	wanted, keep = make(map[catalog.Name][]registration), make(map[catalog.InstanceKey]bool)
	for i, raw := range all {
		r, err := parseRegistration(node, raw)
		if err == nil && keep[r.key] {
			err = fmt.Errorf("duplicate instance %s of %s: give each instance a unique id", r.key.ID, r.key.Service.Short())
		}
		if err != nil {
			refusals = append(refusals, refusal(r, i, err))
			continue
		}
		keep[r.key] = true
		wanted[r.key.Service] = append(wanted[r.key.Service], r)
	}
	return wanted, keep, refusals
}

// parseRegistration parses leniently, because a newer agent may send unknown fields, which are stored too.
func parseRegistration(node string, raw *meshpb.Registration) (registration, error) {
	r := registration{raw: raw}
	if err := unambiguous(raw.GetInstance(), &r.instance); err != nil {
		return r, fmt.Errorf("instance: %w", err)
	}
	r.key = r.instance.Key()
	if r.guest() {
		r.service = catalog.Service{Namespace: r.instance.Namespace, Name: r.instance.Service}
	} else if err := unambiguous(raw.GetService(), &r.service); err != nil {
		return r, fmt.Errorf("service: %w", err)
	}
	var health catalog.InstanceStatus
	if err := unambiguous(raw.GetStatus(), &health); err != nil {
		return r, fmt.Errorf("status: %w", err)
	}
	if err := r.instance.Validate(); err != nil {
		return r, fmt.Errorf("instance: %w", err)
	}
	if err := r.service.Validate(); err != nil {
		return r, fmt.Errorf("service: %w", err)
	}
	if r.instance.Tenancy.Excluded {
		return r, errors.New("instance: only servers can mark an instance as excluded")
	}
	if r.instance.Node != node {
		return r, fmt.Errorf("the instance is on node %s, but this is node %s", r.instance.Node, node)
	}
	if r.service.Ref() != r.instance.Ref() {
		return r, fmt.Errorf("an instance of %s was sent with the definition of service %s", r.instance.Ref(), r.service.Ref())
	}
	if err := checkPorts(r); err != nil {
		return r, fmt.Errorf("instance: %w", err)
	}
	if size := len(raw.GetInstance()) + len(raw.GetService()) + len(raw.GetStatus()); size > chunkBytes {
		return r, fmt.Errorf("the registration is %d bytes, the limit is %d: shorten meta, tags or check output", size, chunkBytes)
	}
	return r, nil
}

// guest reports whether the instance only borrows its service's identity, as a one-off command does. It has no ports, and doesn't define
// the service's current or future ports.
func (r registration) guest() bool { return len(r.raw.GetService()) == 0 && len(r.instance.Ports) == 0 }

var errAmbiguous = errors.New("a field is duplicated or is not lowercase")

// unambiguous decodes JSON that every reader interprets the same way. It allows unknown fields, which a newer agent may send, but rejects
// two spellings of one field: other agents must read exactly what was validated here.
func unambiguous[V any](raw []byte, into *V) error {
	if err := json.Unmarshal(raw, into); err != nil {
		return err
	}
	var exact V
	if err := strict.Unmarshal(raw, &exact); err != nil {
		return fmt.Errorf("%w: %w", errAmbiguous, err)
	}
	folded, err := json.Marshal(into)
	if err != nil {
		return err
	}
	asWritten, err := json.Marshal(exact)
	if err != nil {
		return err
	}
	if !bytes.Equal(folded, asWritten) {
		return errAmbiguous
	}
	return nil
}

// chunks splits a service's instances into chunks that each fit in a transaction.
func chunks(all []registration) func(yield func([]registration) bool) {
	const most = (store.MaxKeys - opsPerNode - opsPerService) / opsPerInstance
	return func(yield func([]registration) bool) {
		for len(all) > 0 {
			n, size := 0, 0
			for n < min(most, len(all)) {
				size += len(all[n].raw.GetInstance()) + len(all[n].raw.GetStatus())
				if n == 0 {
					size += len(all[n].raw.GetService())
				}
				if n > 0 && size > chunkBytes {
					break
				}
				n++
			}
			if !yield(all[:n]) {
				return
			}
			all = all[n:]
		}
	}
}

// registerChunk writes instances of one service. An instance rejected for lack of permission is removed from keep, so its older
// registration is deleted too. Any other rejection leaves the older registration to updateRejected.
func (s *registrar) registerChunk(ctx context.Context, c caller, session string, chunk []registration, keep map[catalog.InstanceKey]bool) ([]*meshpb.Refusal, error) {
	var refused []error // in the order of chunk
	permitted := true
	_, err := s.state.Update(ctx, func(tx *state.Tx) error {
		if err := s.auth.admit(tx, c); err != nil {
			return err
		}
		if err := s.holds(tx, c.node, session); err != nil {
			return err
		}
		name := chunk[0].key.Service
		node, _ := state.Nodes.Get(tx, c.node)
		if permitted = node.Err == nil && node.Value.MayRun(name); !permitted {
			refused = slices.Repeat([]error{fmt.Errorf("node %s may not run %s: add it to the node's services", c.node, name.Short())}, len(chunk))
			return nil
		}
		toStore, reasons, err := admitOwned(tx, chunk)
		if err != nil {
			return err
		}

		refused = reasons
		for i, r := range toStore {
			if refused[i] != nil {
				if err := updateRejected(tx, r); err != nil {
					return fmt.Errorf("status of %s: %w", r.key, err)
				}
				continue
			}
			_, known := state.Instances.Get(tx, r.key)
			if err := state.Instances.PutRaw(tx, r.key, r.raw.GetInstance()); err != nil {
				return fmt.Errorf("instance %s: %w", r.key, err)
			}
			if !known {
				if refused[i] = tx.CheckQuotas(); refused[i] != nil {
					state.Instances.Delete(tx, r.key)
					continue
				}
			}
			if err := state.InstanceStatuses.PutRaw(tx, r.key, r.raw.GetStatus()); err != nil {
				return fmt.Errorf("status of %s: %w", r.key, err)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	var out []*meshpb.Refusal
	for i, r := range chunk {
		if !permitted {
			delete(keep, r.key)
		}
		if refused[i] != nil {
			out = append(out, refusal(r, i, refused[i]))
		}
	}
	return out, nil
}

// namespaceExists rejects an instance in an unknown namespace. It suggests only namespaces in which the node may run the service.
func namespaceExists(tx *state.Tx, instance catalog.InstanceKey) error {
	namespace := instance.Service.Namespace
	if _, ok := state.Namespaces.Get(tx, namespace); ok {
		return nil
	}

	node, _ := state.Nodes.Get(tx.Peek(), instance.Node)
	allowed := slices.DeleteFunc(state.Namespaces.Keys(tx), func(other string) bool {
		return !node.Value.MayRun(catalog.Name{Namespace: other, Name: instance.Service.Name})
	})

	hint := ""
	if c := catalog.Closest(namespace, allowed); c != "" {
		hint = fmt.Sprintf(" (did you mean %q?)", c)
	}
	return fmt.Errorf("namespace %s does not exist%s: create it first", namespace, hint)
}

// removeInstances removes a node's instances for which gone returns true, along with their status. It calls gone twice: on the latest
// snapshot, and in the deleting transaction, which then depends on what gone reads.
func removeInstances(ctx context.Context, st *state.State, node string, gone func(state.Reader, catalog.InstanceKey) bool) error {
	return removeAmong(ctx, st, node, instancesOn(st.Snapshot(), node), gone)
}

func instancesOn(snapshot *state.Snapshot, node string) iter.Seq[catalog.InstanceKey] {
	return func(yield func(catalog.InstanceKey) bool) {
		for key := range snapshot.InstancesOn(node) {
			if !yield(key) {
				return
			}
		}
	}
}

// removeAmong is like removeInstances, but considers only some of the node's instances.
func removeAmong(
	ctx context.Context, st *state.State, node string,
	candidates iter.Seq[catalog.InstanceKey], gone func(state.Reader, catalog.InstanceKey) bool,
) error {
	// Two records of two operations each, and the few that gone reads.
	const most = (store.MaxKeys - opsPerNode) / opsPerInstance
	snapshot := st.Snapshot()
	var keys []catalog.InstanceKey
	for key := range candidates {
		if gone(snapshot, key) {
			keys = append(keys, key)
		}
	}
	for chunk := range slices.Chunk(keys, most) {
		_, err := st.Update(ctx, func(tx *state.Tx) error {
			for _, key := range chunk {
				if gone(tx, key) {
					state.Instances.Delete(tx, key)
					state.InstanceStatuses.Delete(tx, key)
				}
			}
			return nil
		})
		if err != nil {
			return fmt.Errorf("remove instances of node %s: %w", node, err)
		}
	}
	return nil
}

func refusal(r registration, index int, err error) *meshpb.Refusal {
	out := &meshpb.Refusal{Reason: strings.ToValidUTF8(err.Error(), "\uFFFD")}
	if r.instance.Service != "" {
		out.Service, out.Instance = r.key.Service.String(), r.key.ID
	} else {
		out.Instance = fmt.Sprintf("registration %d", index)
	}
	return out
}

// Leave handles the RPC of that name.
func (s *registrar) Leave(ctx context.Context, _ *meshpb.LeaveRequest) (*meshpb.LeaveResponse, error) {
	c, err := s.auth.authenticate(ctx, acl.Leave)
	if err != nil {
		return nil, err
	}
	if err := removeInstances(ctx, s.state, c.node, func(state.Reader, catalog.InstanceKey) bool { return true }); err != nil {
		return nil, rpcerr.FromStore(s.log, err, "remove the instances of node "+c.node)
	}
	at, err := s.state.Update(ctx, func(tx *state.Tx) error {
		state.Leases.Delete(tx, c.node)
		return nil
	})
	if err != nil {
		return nil, rpcerr.FromStore(s.log, err, "end the lease of node "+c.node)
	}
	// Remove instances registered between the two steps. No more can be registered now.
	err = removeInstances(ctx, s.state, c.node, func(r state.Reader, _ catalog.InstanceKey) bool {
		_, back := state.Leases.Get(r, c.node)
		return !back
	})
	if err != nil {
		return nil, rpcerr.FromStore(s.log, err, "remove the instances of node "+c.node)
	}
	s.left(c.node)
	return &meshpb.LeaveResponse{Position: topic.WirePosition(at)}, nil
}
