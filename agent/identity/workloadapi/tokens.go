package workloadapi

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/ca/svid"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// Per-service limits: cached tokens, signatures per second, and signature burst. The servers allow a node four times as many.
	maxTokens = 256
	signRate  = 5
	signBurst = 100

	signTimeout = 5 * time.Second
	// renewTimeout is how long a caller waits for a new token while the old one is valid.
	renewTimeout = 500 * time.Millisecond
)

// tokens fetches and caches JWT-SVIDs. It reuses a token for half of its lifetime, or until it expires if no server responds.
type tokens struct {
	client Client
	ttl    time.Duration

	mu       sync.Mutex
	services map[spiffe.ID]*serviceTokens
}

type serviceTokens struct {
	limit   *rate.Limiter
	signing singleflight.Group
	kept    map[string]token // by audience; guarded by tokens.mu
}

type token struct {
	text    string
	renewAt time.Time
}

// keep drops the tokens of services that are not in workloads.
func (t *tokens) keep(workloads []Workload) {
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.services, func(id spiffe.ID, _ *serviceTokens) bool {
		return !slices.ContainsFunc(workloads, func(w Workload) bool { return w.ID == id })
	})
}

// get returns a token, or a gRPC status error.
func (t *tokens) get(ctx context.Context, id spiffe.ID, audience []string, bundles svid.Bundles) (string, error) {
	req := svid.Request{ID: id, Audience: audience, TTL: t.ttl}
	if err := req.Validate(); err != nil {
		return "", status.Error(codes.InvalidArgument, err.Error())
	}
	key := strings.Join(audience, "\n")
	service, old := t.find(id, key)
	var enough <-chan time.Time
	usable := func() bool { // it may have expired, or its key was revoked
		_, err := bundles.Validate(old.text, audience[0])
		return err == nil
	}
	if usable() {
		if time.Now().Before(old.renewAt) {
			return old.text, nil
		}
		enough = time.After(renewTimeout)
	}
	// Other callers may be waiting for the same signature, so don't cancel it with this call.
	signed := service.signing.DoChan(key, func() (any, error) { return t.sign(context.WithoutCancel(ctx), service, key, req) })
	for {
		select {
		case <-ctx.Done():
			return "", status.FromContextError(ctx.Err()).Err()
		case <-enough:
			if usable() {
				return old.text, nil
			}
		case result := <-signed:
			if result.Err != nil && status.Code(result.Err) != codes.PermissionDenied && usable() {
				return old.text, nil
			}
			text, _ := result.Val.(string)
			return text, result.Err
		}
	}
}

func (t *tokens) find(id spiffe.ID, key string) (*serviceTokens, token) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.services[id] == nil {
		t.services[id] = &serviceTokens{limit: rate.NewLimiter(signRate, signBurst), kept: map[string]token{}}
	}
	return t.services[id], t.services[id].kept[key]
}

func (t *tokens) sign(ctx context.Context, service *serviceTokens, key string, req svid.Request) (string, error) {
	client, _ := t.client()
	if client == nil {
		return "", status.Error(codes.Unavailable, "cannot issue a new JWT-SVID: this host is not connected to a server")
	}
	if !service.limit.Allow() {
		return "", status.Errorf(codes.ResourceExhausted, "%s is requesting more than %d new JWT-SVIDs per second: use fewer audiences", req.ID, signRate)
	}
	ctx, cancel := context.WithTimeout(ctx, signTimeout)
	defer cancel()
	answer, err := client.SignJWT(ctx, &meshpb.SignJWTRequest{Id: req.ID.String(), Audience: req.Audience, TtlSeconds: uint32(req.TTL.Seconds())})
	t.mu.Lock()
	defer t.mu.Unlock()
	switch refusal := status.Convert(err); refusal.Code() {
	case codes.OK:
	case codes.PermissionDenied:
		clear(service.kept)
		return "", status.Error(codes.PermissionDenied, refusal.Message())
	default:
		return "", status.Errorf(codes.Unavailable, "the server did not issue a JWT-SVID: %s", refusal.Message())
	}
	service.kept[key] = token{answer.GetToken(), time.Now().Add(req.TTL / 2)}
	if kept := service.kept; len(kept) > maxTokens {
		delete(kept, slices.MinFunc(slices.Collect(maps.Keys(kept)), func(a, b string) int { return kept[a].renewAt.Compare(kept[b].renewAt) }))
	}
	return answer.GetToken(), nil
}
