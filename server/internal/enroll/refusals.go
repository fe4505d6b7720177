package enroll

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

const (
	// refusalWindow is how long a refused join is reported. An agent exits when its token is refused, so there may be only one attempt.
	refusalWindow = 10 * time.Minute
	// maxRefusedTokens and maxRefusalsPerToken limit the refusals that one server tracks. No token can displace another token's hosts.
	maxRefusedTokens    = 256
	maxRefusalsPerToken = 8

	// recognizeOneTime and recognizeReusable are how long after its expiry a deleted token is still recognized.
	recognizeOneTime  = 7 * 24 * time.Hour
	recognizeReusable = 90 * 24 * time.Hour
	// maxIssuedTokens limits the recognized tokens. One-time tokens may fill only half of that, because Terraform creates them in every plan.
	maxIssuedTokens = 32768
	// pausePerToken spaces out the scans of the tokens while a large fleet joins.
	pausePerToken = 200 * time.Microsecond
)

// A Refusal is a host's latest failed attempt to join with a token that this mesh issued, or with any valid credential if it is too old.
type Refusal struct {
	// Token is the join token's accessor. For a host that is too old and has no token, it is another ID of its credential.
	Token string `json:"token"`
	// Name is the node name that the host asked for.
	Name string `json:"name"`
	// Node is the node that the token is meant for. It is empty if Name lacks the prefix of a reusable token.
	Node    string        `json:"node,omitempty"`
	Address string        `json:"address"`
	Reason  meshpb.Reason `json:"reason"`
	// Version is the agent's version if Reason is meshpb.ReasonTooOld.
	Version string `json:"version,omitempty"`
	// Since is the time of the host's first attempt.
	Since time.Time `json:"since"`

	last  time.Time
	key   string    // the hash of the host's public key
	owner time.Time // NodeIdentity.Since of the host that had the name, if any
}

// issuedToken is the part of a join token's record that is kept after the record is deleted.
type issuedToken struct {
	accessor, node, prefix string
	expires, forgetAt      time.Time
}

func summarizeToken(token acl.JoinToken) issuedToken {
	keep := recognizeOneTime
	if token.Reusable() {
		keep = recognizeReusable
	}

	return issuedToken{
		accessor: token.Accessor, node: token.Node, prefix: token.NamePrefix,
		expires: token.Expires, forgetAt: token.Expires.Add(keep),
	}
}

// Refusals tracks the joins that this server has refused. It ignores secrets that the mesh never issued, and writes nothing to the store.
// It is safe for concurrent use.
type Refusals struct {
	state *state.State

	mu      sync.Mutex
	issued  map[string]issuedToken // by the hash of the secret
	byToken map[string][]Refusal   // by accessor, with the latest attempt last
}

func newRefusals(st *state.State) *Refusals {
	return &Refusals{state: st, issued: map[string]issuedToken{}, byToken: map[string][]Refusal{}}
}

// Run remembers the mesh's join tokens until ctx is done. Revoking a token deletes its record, so it would otherwise look like a guess.
func (r *Refusals) Run(ctx context.Context) error {
	for {
		snapshot := r.state.Snapshot()
		changed := r.state.ChangedIn(snapshot, state.JoinTokens.Kind())
		count := r.rememberTokens(snapshot, time.Now())

		if !retry.Sleep(ctx, time.Duration(count)*pausePerToken) {
			return nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

// rememberTokens adds a snapshot's tokens to r.issued, and returns the number of entries that it visited.
func (r *Refusals) rememberTokens(snapshot *state.Snapshot, now time.Time) int {
	r.mu.Lock()
	defer r.mu.Unlock()

	visited := len(r.issued)
	maps.DeleteFunc(r.issued, func(_ string, token issuedToken) bool { return now.After(token.forgetAt) })

	for hash, record := range state.JoinTokens.All(snapshot) {
		visited++

		limit := maxIssuedTokens
		if !record.Value.Reusable() {
			limit /= 2
		}

		if record.Err == nil && !record.Value.IsProof() && len(r.issued) < limit {
			r.issued[hash] = summarizeToken(record.Value)
		}
	}

	return visited
}

// record notes that a join failed with err, unless the failure is temporary or the mesh didn't issue the token.
func (r *Refusals) record(join joinRequest, origin state.Origin, address string, err error) {
	final := []codes.Code{codes.PermissionDenied, codes.Unauthenticated, codes.AlreadyExists, codes.FailedPrecondition}
	if !slices.Contains(final, status.Code(err)) {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	snapshot := r.state.Snapshot()
	token, issued := r.issued[join.token]

	record, stored := state.JoinTokens.Get(snapshot, join.token)
	if stored && record.Err == nil && !record.Value.IsProof() {
		token, issued = summarizeToken(record.Value), true
	}

	reason, _ := meshpb.ReasonOf(err)
	version := ""

	switch {
	case reason == meshpb.ReasonTooOld:
		version = rpcerr.Version(join.req.GetVersion())
		if !issued {
			token = issuedToken{accessor: "node:" + join.node} // it has presented its previous key
		}
		if origin.Rule != "" {
			token.accessor = origin.String()
		}
	case !issued:
		return
	case !stored && join.now.After(token.expires):
		reason = meshpb.ReasonTokenExpired
	}

	node := token.node
	if node == "" && strings.HasPrefix(join.node, token.prefix) {
		node = join.node
	}

	owner, _ := state.NodeIdentities.Get(snapshot, join.node)
	r.add(Refusal{
		Token: token.accessor, Name: join.node, Node: node, Address: address, Reason: reason, Version: version, Since: join.now,
		last: join.now, key: join.key, owner: owner.Value.Since,
	})
}

// add stores a refusal if there is room for its token. r.mu must be held.
func (r *Refusals) add(refusal Refusal) {
	r.remove(isOutdated)

	hosts, tracked := r.byToken[refusal.Token]
	if !tracked && len(r.byToken) >= maxRefusedTokens {
		return
	}

	earlier := slices.IndexFunc(hosts, func(host Refusal) bool { return host.Name == refusal.Name })
	if earlier >= 0 {
		refusal.Since = hosts[earlier].Since
		hosts = slices.Delete(hosts, earlier, earlier+1)
	} else if len(hosts) == maxRefusalsPerToken {
		hosts = slices.Delete(hosts, 0, 1)
	}

	r.byToken[refusal.Token] = append(hosts, refusal)
}

func isOutdated(refusal Refusal) bool { return time.Since(refusal.last) > refusalWindow }

// remove deletes the refusals that match. r.mu must be held.
func (r *Refusals) remove(matches func(Refusal) bool) {
	for accessor, hosts := range r.byToken {
		r.byToken[accessor] = slices.DeleteFunc(hosts, matches)
		if len(r.byToken[accessor]) == 0 {
			delete(r.byToken, accessor)
		}
	}
}

// Recent returns the recently refused hosts that haven't joined since, through any server and under any name.
func (r *Refusals) Recent() []Refusal {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.remove(isOutdated)
	if len(r.byToken) == 0 {
		return nil
	}

	snapshot := r.state.Snapshot()
	nodeByKey := map[string]string{}

	for node, identity := range state.NodeIdentities.All(snapshot) {
		for _, key := range identity.Value.Keys {
			nodeByKey[key] = node
		}
	}

	r.remove(func(refusal Refusal) bool {
		owner, taken := state.NodeIdentities.Get(snapshot, refusal.Name)
		joined := taken && !owner.Value.Since.Equal(refusal.owner)

		node, admitted := nodeByKey[refusal.key]
		renamed := admitted && node != refusal.Name

		// A host that was too old to rejoin still has its node, until it is upgraded or deleted.
		lease, _ := state.Leases.Get(snapshot, refusal.Name)
		reconnected := !lease.Value.Lost && lease.Value.Since.After(refusal.last)
		deleted := !taken && !refusal.owner.IsZero()

		return joined || renamed || refusal.Reason == meshpb.ReasonTooOld && (reconnected || deleted)
	})

	return slices.Concat(slices.Collect(maps.Values(r.byToken))...)
}
