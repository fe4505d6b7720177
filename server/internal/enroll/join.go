package enroll

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/topic"
)

// joinRequest is a parsed join request.
type joinRequest struct {
	node  string
	token string // acl.Hash
	key   string // ca.Hash of the public key
	pub   ca.SignRequest
	req   *meshpb.JoinRequest
	now   time.Time
	// proved, if not nil, is the host's attestation, represented as an implicit join token.
	proved *proved
	// previous is the node key that the host had before, if any.
	previous previousKey
}

// A Joiner admits new nodes, by join token or by node attestation. It is safe for concurrent use.
type Joiner struct {
	// Refusals tracks the hosts that Join turns away. The Joiner's owner must run it.
	Refusals *Refusals

	config Config
	state  *state.State
	log    *slog.Logger
	gate   Gate
	proofs *attest.Checker
}

// NewJoiner returns a Joiner that relies on gate for rate limits, authentication and certificates.
func NewJoiner(config Config, st *state.State, gate Gate, log *slog.Logger) *Joiner {
	return &Joiner{Refusals: newRefusals(st), config: config, state: st, log: log, gate: gate, proofs: attest.New()}
}

// Join handles the RPC of that name. The transaction that creates the node consumes the token, and the certificate is signed afterward. If
// the response is lost, the same key can get another certificate until the token expires. address is the host's IP address.
func (s *Joiner) Join(ctx context.Context, req *meshpb.JoinRequest, address string) (*meshpb.JoinResponse, error) {
	if err := acl.Authorize(acl.Identity{}, acl.Request{Verb: acl.Write, Resource: acl.Join, Name: req.GetNode()}); err != nil {
		return nil, rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonNotPermitted, "%v", err)
	}
	if !s.gate.AllowJoin() {
		return nil, rpcerr.Refuse(codes.ResourceExhausted, meshpb.ReasonTooMany, "too many hosts are joining at the same time: try again in a second")
	}
	if err := s.gate.CheckQuorum(); err != nil {
		return nil, err
	}
	n, err := s.parseJoin(req)
	if err != nil {
		return nil, err
	}
	if req.GetRule() != "" {
		if n.proved, err = s.prove(ctx, n); err != nil {
			return nil, err
		}
		n.token = n.proved.id
	}
	// A token that was just created on another server may not have been replicated yet.
	if _, known := state.JoinTokens.Get(s.state.Snapshot(), n.token); !known && n.proved == nil {
		if _, err := s.state.Fresh(ctx); err != nil {
			return nil, rpcerr.FromStore(s.log, err, "look up the join token")
		}
	}
	var result joinResult
	at, err := s.state.Update(ctx, func(tx *state.Tx) (err error) {
		if result, err = s.consume(tx, n); err != nil {
			return err
		}
		// This comes last so that only a host with a valid credential raises an alert. It aborts the transaction.
		return rpcerr.CheckAgent(req.GetVersion(), req.GetFeatureLevel())
	})
	if err != nil {
		s.Refusals.record(n, result.origin, address, err)
		return nil, rpcerr.FromStore(s.log, err, "join node "+n.node)
	}
	s.finish(ctx, n.node, result, at.Revision)
	chain, err := s.gate.Issue(ctx, n.node, n.key, n.pub)
	if err != nil {
		return nil, err
	}
	bundle, err := json.Marshal(s.config.Roots())
	if err != nil {
		return nil, rpcerr.Refuse(codes.Internal, meshpb.ReasonStore, "encode the trust bundle: %v", err)
	}
	return &meshpb.JoinResponse{Chain: chain, TrustDomain: s.config.TrustDomain, Bundle: bundle, Servers: topic.AnnouncedServers(s.state.Snapshot(), s.config.Advertise)}, nil
}

func (s *Joiner) parseJoin(req *meshpb.JoinRequest) (joinRequest, error) {
	if err := catalog.CheckLabel(req.GetNode()); err != nil {
		return joinRequest{}, rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "node name: %v", err)
	}
	pub, err := ca.PublicKeyFromCSR(req.GetCsr())
	if err != nil {
		return joinRequest{}, rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "certificate request of node %s: %v", req.GetNode(), err)
	}
	hash, err := ca.PublicKeyHash(pub)
	if err != nil {
		return joinRequest{}, rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "public key of node %s: %v", req.GetNode(), err)
	}
	previous, err := parsePrevious(req)
	if err != nil {
		return joinRequest{}, err
	}
	return joinRequest{
		previous: previous,
		node:     req.GetNode(),
		token:    acl.Hash(req.GetSecret()),
		key:      hash.String(),
		pub:      ca.SignRequest{PublicKey: pub, CSR: req.GetCsr(), ID: spiffe.Node(s.config.TrustDomain, req.GetNode())},
		req:      req,
		now:      time.Now().UTC(),
	}, nil
}

// joinResult describes a join for the audit log.
type joinResult struct {
	origin state.Origin
	// change is empty if the audit record of the Join call already tells the whole story.
	change string
}

// Changes that a joinResult reports.
const (
	changeJoined    = "joined"
	changeTakenOver = "taken over"

	// ChangeRejoined is the audit log's term for a host that returned with a key that it already had.
	ChangeRejoined = "rejoined"
)

// consume uses the token and creates the node. There is one winner per use of a token and, through the records that it reads, one per name.
func (s *Joiner) consume(tx *state.Tx, n joinRequest) (joinResult, error) {
	if n.proved == nil && len(n.req.GetSecret()) == 0 && n.previous.hash != "" {
		if result, admitted, err := s.catchUp(tx, n); admitted {
			return result, err
		}
		return resume(tx, n)
	}
	if err := restoreOwn(tx, n); err != nil {
		return joinResult{}, err
	}
	token, err := s.tokenOf(tx, n)
	if err != nil {
		return joinResult{}, err
	}
	result := joinResult{origin: originOf(token)}
	old, _ := state.NodeIdentities.Get(tx, n.node)
	if token.UsedBy == n.key || old.Value.Origin.Same(result.origin) && slices.Contains(old.Value.Keys, n.key) {
		// The key that used the token is admitted again, unless another host has taken over the name.
		return result, s.gate.Admit(tx, n.node, n.key)
	}
	if err := cmp.Or(refuseDismissed(tx, n, token), s.refuseCloneJoin(tx, n, token), usedUp(token)); err != nil {
		return result, err
	}
	takeover, err := claimName(tx, n, token)
	if err != nil {
		return result, err
	}
	if token.Reusable() {
		token.Uses, result.change = token.Uses+1, changeJoined
	} else {
		token.Used, token.UsedBy = &n.now, n.key
	}
	if err := state.JoinTokens.Put(tx, n.token, token); err != nil {
		return result, fmt.Errorf("consume the join token: %w", err)
	}
	if takeover {
		result.change = changeTakenOver
	}
	result.origin.Created = old.Value.Origin.Created
	if _, exists := state.Nodes.Get(tx, n.node); !exists || takeover {
		result.origin.Created = true
		if err := state.Nodes.Put(tx, n.node, catalog.Node{Name: n.node, Services: token.Services}); err != nil {
			return result, fmt.Errorf("create node %s: %w", n.node, err)
		}
	}
	return result, recordHost(tx, n, state.NodeIdentity{Keys: []string{n.key}, Since: n.now, Sponsor: token.Sponsor, Origin: result.origin})
}

func originOf(token acl.JoinToken) state.Origin {
	if token.IsProof() {
		return state.Origin{Rule: token.Rule, ForgetAfter: token.ForgetAfter}
	}
	return state.Origin{Token: token.Accessor, ForgetAfter: token.ForgetAfter}
}

// claimName checks that the token admits the host under the name that it asks for, and displaces the name's previous host. It reports
// whether that was a takeover.
func claimName(tx *state.Tx, n joinRequest, token acl.JoinToken) (takeover bool, err error) {
	node, exists := state.Nodes.Get(tx, n.node)
	forgotten, _ := state.ForgottenNodes.Get(tx, n.node)
	if service := token.Sponsor.Lacks(slices.Concat(node.Value.Services, forgotten.Value.Node.Services)); service != "" {
		return false, rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonNotPermitted,
			"node %s may run %s, but %s had no write access to that service when creating the join token or rule: choose a different node_name, or use a join token from a user who has access",
			n.node, service, token.Sponsor.Name)
	}
	old, _ := state.HostOf(tx, n.node)
	successor := token.Takeover && old.Origin.Same(originOf(token))
	status, joined := state.NodeStatuses.Get(tx, n.node)
	switch extra := acl.NotGranted(token.Services, node.Value.Services); {
	case token.Replace || n.returning(tx):
	case exists && joined && successor && state.JoinCreated(tx, n.node):
		return true, takeOver(tx, n, old)
	case exists && joined && awaitsName(tx, n.node, token, old):
		return false, rpcerr.Refuse(codes.Unavailable, meshpb.ReasonNotStale,
			"the name %s belongs to an ephemeral node at %s: this host gets it once that node shuts down or has been stale for %s; if both hosts should run, choose a different node_name",
			n.node, cmp.Or(status.Value.Address, unknownAddress), old.Origin.ForgetAfter)
	case exists && joined:
		return false, refuseNameInUse(n, token, status.Value)
	case token.Reusable() && extra != "":
		return false, rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonNotPermitted,
			"node %s already exists and may run %s, which the reusable join token doesn't grant: choose a different node_name, or use a token from %s",
			n.node, extra, shell.Command("meshctl token join --node %s", n.node))
	}
	if err := readmit(tx, n.node, token); err != nil {
		return false, err
	}
	if successor && !exists && forgotten.Value.Node.Name != "" {
		// The name is free, so a full list of revoked keys doesn't keep the host out.
		if takeover, err = revokePredecessor(tx, n, old); err != nil {
			return false, err
		}
	}
	_, err = tx.DeleteForgotten(n.node)
	return takeover, err
}

func refuseNameInUse(n joinRequest, token acl.JoinToken, status catalog.NodeStatus) error {
	todo := "use a token from " + shell.Command("meshctl token join --node %s --replace", n.node)
	switch {
	case token.Takeover:
		todo += ", because takeover applies only to nodes that the same join rule or token created"
	case n.proved != nil:
		todo = "set replace in join rule " + n.req.GetRule() + ", or set takeover to let recreated machines take over their stale names from now on"
	}
	return rpcerr.Refuse(codes.AlreadyExists, meshpb.ReasonNameInUse,
		"the name %s is in use by a machine that joined at %s from %s; choose a different node_name or, to replace that machine, %s",
		n.node, status.Joined.Format(time.RFC3339), cmp.Or(status.Address, unknownAddress), todo)
}

// recordHost binds the node's name to the joining host.
func recordHost(tx *state.Tx, n joinRequest, identity state.NodeIdentity) error {
	if n.proved != nil {
		identity.Allocation, identity.Attested = n.proved.allocation, n.proved.attested
		identity.Grant = &n.proved.grant
	}
	state.PrunedNodes.Delete(tx, n.node)
	if err := state.NodeIdentities.Put(tx, n.node, identity); err != nil {
		return fmt.Errorf("record the key of node %s: %w", n.node, err)
	}
	// The host taking over the name may be one that was rejected as a rival.
	if lease, ok := state.Leases.Get(tx, n.node); ok && len(lease.Value.Rivals) > 0 {
		lease.Value.Rivals = nil
		if err := state.Leases.Put(tx, n.node, lease.Value); err != nil {
			return fmt.Errorf("lease of node %s: %w", n.node, err)
		}
	}
	return state.NodeStatuses.Put(tx, n.node, catalog.NodeStatus{
		Version: n.req.GetVersion(), FeatureLevel: int(n.req.GetFeatureLevel()), Joined: n.now,
	})
}

// finish records a join in the audit log. After a takeover, it also removes the old host's instances, which would otherwise look healthy
// between the new host's first lease and its first registration.
func (s *Joiner) finish(ctx context.Context, node string, result joinResult, revision uint64) {
	if result.change != "" {
		s.config.Audit(result.origin.String(), node, result.change, revision)
	}
	if result.change != changeTakenOver {
		return
	}
	err := s.config.Instances.Remove(ctx, node, func(r state.Reader, _ catalog.InstanceKey) bool {
		is, _ := presenceOf(r, node)
		return is != hostPresent
	})
	if err != nil {
		s.log.WarnContext(ctx, "failed to remove a replaced host's instances; they remain until the new host registers", slog.Any("error", err))
	}
}

// readmit rejects a host with a revoked name, even if the node was deleted, unless its token replaces the node.
func readmit(tx *state.Tx, node string, token acl.JoinToken) error {
	if !state.NodeRevoked(tx, node) {
		return nil
	}
	if !token.Replace {
		return rpcerr.Revoked(node)
	}
	key := state.LeafKey{Node: node}
	revocation, _ := state.Revocations.Get(tx, key)
	if revocation.Err != nil {
		return nil //nolint:nilerr // an unreadable record is left unchanged
	}
	revocation.Value.Readmitted = true
	return state.Revocations.Put(tx, key, revocation.Value)
}

// tokenOf returns the token that admits the host.
func (s *Joiner) tokenOf(tx *state.Tx, n joinRequest) (acl.JoinToken, error) {
	if n.proved != nil && state.NodeRevoked(tx, n.node) {
		return acl.JoinToken{}, rpcerr.Revoked(n.node) // a revoked host still has its proof
	}
	if n.proved != nil {
		return s.provedToken(tx, n)
	}
	record, ok := state.JoinTokens.Get(tx, n.token)
	if !ok || record.Err != nil || record.Value.Machine != "" { // a machine's name is not a secret
		return acl.JoinToken{}, rpcerr.Refuse(codes.Unauthenticated, meshpb.ReasonTokenUnknown,
			"unknown join token: it was revoked, its node or creator was removed, or it is from another cluster; create a new one with meshctl token join --node NAME")
	}
	return record.Value, usable(record.Value, n)
}

// usable returns the most informative reason to reject a token, or nil.
func usable(token acl.JoinToken, n joinRequest) error {
	switch {
	case token.Reusable() && !strings.HasPrefix(n.node, token.NamePrefix):
		return rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonTokenNode,
			"the join token is for nodes whose names start with %s, but this host is named %s: set node_name, or use another token", token.NamePrefix, n.node)
	case !token.Reusable() && token.Node != n.node:
		return rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonTokenNode,
			"the join token is for node %s, not %s: set node_name, or create a token for %s", token.Node, n.node, n.node)
	case n.now.Before(token.Created.Add(-ca.Backdate)):
		return rpcerr.Refuse(codes.FailedPrecondition, meshpb.ReasonClock,
			"the server's clock (%s) is earlier than the join token's creation time (%s): synchronize the servers' clocks",
			n.now.Format(time.RFC3339), token.Created.Format(time.RFC3339))
	case token.Used != nil && token.UsedBy != n.key:
		return rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonTokenUsed,
			"the join token was used at %s by another host: create a new one; if that use was unexpected, run %s",
			token.Used.Format(time.RFC3339), shell.Command("meshctl ca revoke node %s", n.node))
	case !n.now.Before(token.Expires):
		return rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonTokenExpired,
			"the join token expired at %s (the current time is %s): create a new one", token.Expires.Format(time.RFC3339), n.now.Format(time.RFC3339))
	default:
		return nil
	}
}

// usedUp rejects a reusable token that has reached its limit.
func usedUp(token acl.JoinToken) error {
	if !token.Reusable() || token.Uses < token.MaxUses {
		return nil
	}
	return rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonTokenUsed,
		"join token %s has reached its limit of %d uses: create a new one; if that many uses are unexpected, see meshctl token join list", token.Accessor, token.MaxUses)
}

// keepTokens is how long a join token is kept after it expires, so that an expired token can be distinguished from an unknown one.
const keepTokens = 24 * time.Hour

// SweepTokens removes long-expired join tokens. A machine's token is kept as long as the machine has its node, even a forgotten one, because
// the machine can get new proofs.
func SweepTokens(ctx context.Context, st *state.State, now time.Time) error {
	over := func(r state.Reader, hash string, token acl.JoinToken) bool {
		if token.Machine != "" {
			_, exists := state.Nodes.Get(r, token.Node)
			// An older server may have admitted the host without recording its machine.
			if host, _ := state.LastHostOf(r, token.Node); host.Attested == hash || exists && host.Attested == "" {
				return false
			}
		}
		return now.Sub(token.Expires) > keepTokens
	}
	var old []string
	for hash, rec := range state.JoinTokens.All(st.Snapshot()) {
		if rec.Err == nil && over(st.Snapshot(), hash, rec.Value) {
			old = append(old, hash)
		}
	}
	for chunk := range slices.Chunk(old, store.MaxKeys/4) {
		_, err := st.Update(ctx, func(tx *state.Tx) error {
			for _, hash := range chunk {
				if rec, _ := state.JoinTokens.Get(tx, hash); over(tx, hash, rec.Value) { // the machine may have joined again
					state.JoinTokens.Delete(tx, hash)
				}
			}
			return nil
		})
		if err != nil {
			return fmt.Errorf("remove old join tokens: %w", err)
		}
	}
	return nil
}

// unknownAddress is the placeholder for a host's address in messages.
const unknownAddress = "an unknown address"
