// Package catalogwatch streams the catalog to agents for their Consul API and DNS clients. The client's token
// authorizes a watch, and the agent's node is charged for it.
package catalogwatch

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

const (
	// An agent needs one watch for each of at most 40 tokens. The quotas leave room for the watches of broken
	// connections that the server hasn't detected yet.
	maxWatchesPerNode         = 128
	maxWatchesPerNodeAndToken = 8
	// catalogChunk is the target size of a message, which bounds the memory that a slow agent holds.
	catalogChunk = 12 << 10
	// nodeCheckInterval is how often a watch checks that its node is still admitted.
	nodeCheckInterval = time.Minute
)

var errTokenRejected = errors.New("the token is unknown, expired or revoked")

// Config holds a Service's dependencies. Only CountCallers and TokenUsed are optional.
type Config struct {
	State *state.State
	// AuthenticateNode returns the name of the calling node, or a gRPC error.
	AuthenticateNode func(context.Context) (string, error)
	CountCallers     func(catalog.Name) int
	TokenUsed        func(hash string, token acl.Token, now time.Time)
	Audit            func(client.AuditRecord)
	NewRequestID     func() string
	Now              func() time.Time
	// ReadListing returns another datacenter's listing, regardless of permissions.
	ReadListing func(context.Context, peers.ListingRequest) peers.ListingUpdate
}

// Service implements catalogpb.CatalogServer. It is safe for concurrent use.
type Service struct {
	catalogpb.UnimplementedCatalogServer

	cfg     *Config
	hub     hub
	stopped chan struct{} // closed when Run returns

	mu     sync.Mutex
	tokens map[string][]string // the token hash of each open watch, by node
}

// New returns a Service, which delivers changes once Run is called.
func New(cfg Config) *Service {
	return &Service{
		cfg:     &cfg,
		hub:     hub{cfg: &cfg, views: map[string]*tokenView{}},
		stopped: make(chan struct{}),
		tokens:  map[string][]string{},
	}
}

// Run delivers changes to the watches until ctx is done, and then closes them. Call it only once.
func (s *Service) Run(ctx context.Context) error {
	s.hub.run(ctx)
	close(s.stopped)

	return nil
}

// Watches returns how many watches are open.
func (s *Service) Watches() (count int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, hashes := range s.tokens {
		count += len(hashes)
	}

	return count
}

// Watch implements catalogpb.CatalogServer.
func (s *Service) Watch(req *catalogpb.WatchRequest, out catalogpb.Catalog_WatchServer) error {
	ctx := out.Context()

	node, err := s.cfg.AuthenticateNode(ctx)
	if err != nil {
		return err
	}

	hash := acl.Hash(req.GetToken())
	if err := s.acquire(node, hash); err != nil {
		return err
	}
	defer s.release(node, hash)

	// The token may have just been created or revoked through another server.
	if _, err := s.cfg.State.Fresh(ctx); err != nil {
		return status.Error(codes.Unavailable, apierr.From(err).Message)
	}

	watch := s.hub.subscribe(node, hash)
	if watch == nil {
		return s.rejectToken(out, node, acl.Identity{})
	}

	err = s.stream(out, watch, req)
	who := s.hub.unsubscribe(watch)

	if errors.Is(err, errTokenRejected) {
		return s.rejectToken(out, node, who)
	}

	return err
}

// Barrier implements catalogpb.CatalogServer. The watch itself reports an invalid token.
func (s *Service) Barrier(ctx context.Context, req *catalogpb.BarrierRequest) (*catalogpb.Commit, error) {
	node, err := s.cfg.AuthenticateNode(ctx)
	if err != nil {
		return nil, err
	}

	if _, err := s.cfg.State.Fresh(ctx); err != nil {
		return nil, status.Error(codes.Unavailable, apierr.From(err).Message)
	}

	position := s.hub.flush(node, acl.Hash(req.GetToken()))

	return &catalogpb.Commit{Generation: position.Generation, Revision: position.Revision}, nil
}

func (s *Service) stream(out catalogpb.Catalog_WatchServer, watch *catalogWatch, req *catalogpb.WatchRequest) error {
	ctx := out.Context()

	nodeCheck := time.NewTicker(nodeCheckInterval)
	defer nodeCheck.Stop()

	for {
		select {
		case <-watch.ready:
			if err := s.sendPending(out, watch, req.GetDigests()); err != nil {
				return err
			}

			req.Reset() // the digests apply only to the first batch
		case <-nodeCheck.C:
			if _, err := s.cfg.AuthenticateNode(ctx); err != nil {
				return err
			}
		case <-watch.view.rejected:
			return errTokenRejected
		case <-s.stopped:
			return status.Error(codes.Unavailable, "the server is shutting down")
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}

// sendPending sends one batch. digests describes what the agent has, if that is known.
func (s *Service) sendPending(out catalogpb.Catalog_WatchServer, watch *catalogWatch, digests [][]byte) error {
	batch, ok := s.hub.take(watch)
	if !ok {
		return errTokenRejected
	}

	writer := catalogWriter{out: out, view: watch.view}
	commit := &catalogpb.Commit{TokenChanged: batch.tokenChanged}

	if batch.full {
		if err := s.sendBuckets(&writer, digests, commit); err != nil {
			return err
		}

		// The buckets were read at different times. Replaying the changes since then makes them consistent.
		if batch, ok = s.hub.take(watch); !ok {
			return errTokenRejected
		}

		if batch.full {
			return status.Error(codes.Aborted, "the catalog or the token's permissions changed too much during the transfer: watch again")
		}
	}

	for _, step := range batch.steps {
		if err := writer.add(step); err != nil {
			return err
		}
	}

	commit.Generation = batch.position.Generation
	commit.Revision = batch.position.Revision
	commit.TokenChanged = commit.GetTokenChanged() || batch.tokenChanged

	return writer.flush(commit)
}

// sendBuckets sends the buckets that the agent lacks, and records them in commit. It reads one at a time, so that
// the server never holds a copy of the catalog per watch or token.
func (s *Service) sendBuckets(writer *catalogWriter, digests [][]byte, commit *catalogpb.Commit) error {
	if len(digests) != catalogpb.Buckets {
		digests = make([][]byte, catalogpb.Buckets)
		commit.Full = true
	}

	for number := range uint32(catalogpb.Buckets) {
		items, differs := s.hub.readBucket(writer.view, number, digests[number])
		if !differs {
			continue
		}

		commit.ReplacedBuckets = append(commit.ReplacedBuckets, number)

		if err := writer.add(items); err != nil {
			return err
		}
	}

	return nil
}

// A catalogWriter splits a batch into messages.
type catalogWriter struct {
	out   catalogpb.Catalog_WatchServer
	view  *tokenView
	items [][]byte
	size  int
}

func (w *catalogWriter) add(items [][]byte) error {
	for _, item := range items {
		if w.size >= catalogChunk {
			if err := w.flush(nil); err != nil {
				return err
			}
		}

		w.items = append(w.items, item)
		w.size += len(item)
	}

	return nil
}

func (w *catalogWriter) flush(commit *catalogpb.Commit) error {
	if w.view.isRejected() { // the previous message may have blocked for a long time
		return errTokenRejected
	}

	update := &catalogpb.Update{Items: w.items, Commit: commit}
	w.items, w.size = nil, 0

	return w.out.Send(update)
}

// rejectToken records the denial in the audit log, and notifies the agent.
func (s *Service) rejectToken(out catalogpb.Catalog_WatchServer, node string, who acl.Identity) error {
	record := client.AuditRecord{
		Time: s.cfg.Now().UTC(), RequestID: s.cfg.NewRequestID(), Who: who.String(), Title: who.Title,
		Actor: who.Actor, Commit: who.Commit,
		Verb: string(acl.Read), Resource: string(acl.Instance), Detail: "through node " + node,
		Method: "gRPC", Route: catalogpb.Catalog_Watch_FullMethodName,
		Outcome: client.AuditDenied, Code: client.CodeUnauthorized,
	}

	if from, ok := peer.FromContext(out.Context()); ok {
		record.Remote, _, _ = net.SplitHostPort(from.Addr.String())
	}

	s.cfg.Audit(record)

	return out.Send(&catalogpb.Update{TokenRejected: true})
}

// acquire charges a watch to a node's quota.
func (s *Service) acquire(node, hash string) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	open := s.tokens[node]
	sameToken := 0

	for _, other := range open {
		if other == hash {
			sameToken++
		}
	}

	if len(open) >= maxWatchesPerNode || sameToken >= maxWatchesPerNodeAndToken {
		return status.Errorf(codes.ResourceExhausted,
			"node %s has too many catalog watches (the limit is %d, and %d per token): check that only one agent uses its identity",
			node, maxWatchesPerNode, maxWatchesPerNodeAndToken)
	}

	s.tokens[node] = append(open, hash)

	return nil
}

func (s *Service) release(node, hash string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	at := slices.Index(s.tokens[node], hash)
	s.tokens[node] = slices.Delete(s.tokens[node], at, at+1)

	if len(s.tokens[node]) == 0 {
		delete(s.tokens, node)
	}
}
