// Package etcdstore connects an external.Engine to etcd 3.4 or newer.
package etcdstore

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/internal/rejection/grpctls"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

const (
	// leaseSeconds is longer than an etcd election with default timers.
	leaseSeconds = 6
	// keepAlive is the shortest interval of pings that gRPC allows.
	keepAlive      = 10 * time.Second
	connectTimeout = 3 * time.Second
)

// Config configures the connection to one etcd member.
type Config struct {
	// URL is http://host:port or https://host:port. TLS applies to the latter.
	URL string
	TLS *tls.Config
	// Prefix is put before every key.
	Prefix string
	// User is empty if etcd doesn't require authentication. Password is called whenever a login is needed.
	User     string
	Password func() string
	// PasswordFile and CertificateFile are only used to describe a rejection.
	PasswordFile, CertificateFile string
}

// Endpoint is a client for one etcd member.
type Endpoint struct {
	config Config
	client func() (*clientv3.Client, error)
	tls    *grpctls.Credentials // nil without TLS
	token  chan string          // holds the token of the last login, except during a login
	logins external.LoginBackoff
}

var (
	_ external.Endpoint = (*Endpoint)(nil)
	_ external.Quota    = (*Endpoint)(nil)
)

// New returns an endpoint that connects on first use.
func New(config Config) *Endpoint {
	e := &Endpoint{config: config, token: make(chan string, 1)}
	e.client = sync.OnceValues(e.dial)
	if strings.HasPrefix(config.URL, "https://") {
		e.tls = grpctls.New(config.TLS)
	}
	e.token <- noLogin
	return e
}

func (e *Endpoint) dial() (*clientv3.Client, error) {
	c := e.config
	retry := backoff.DefaultConfig
	retry.BaseDelay, retry.MaxDelay = 100*time.Millisecond, time.Second
	config := clientv3.Config{
		Endpoints: []string{c.URL}, TLS: c.TLS, DialKeepAliveTime: keepAlive, DialKeepAliveTimeout: keepAlive, Logger: zap.NewNop(),
		MaxUnaryRetries: 1, // counts attempts; with more, the client resends a write that etcd reports as canceled
		DialOptions: []grpc.DialOption{
			grpc.WithChainUnaryInterceptor(failFast), grpc.WithChainStreamInterceptor(failStreams), grpc.WithNoProxy(),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: connectTimeout}),
		},
	}
	if e.tls != nil {
		config.DialOptions = append(config.DialOptions, grpc.WithTransportCredentials(e.tls))
	}
	return clientv3.New(config)
}

// Address implements external.Endpoint.
func (e *Endpoint) Address() string { return e.config.URL }

// Close implements external.Endpoint.
func (e *Endpoint) Close() error {
	client, err := e.client()
	if err != nil {
		return err
	}
	return client.Close()
}

// noLogin is the placeholder token before the first login.
const noLogin = "-"

// login returns a token other than the rejected one, or "" if none is needed. The etcd client's own login sends the expired token along, so
// etcd 3.4 rejects that login too, and the client never recovers.
func (e *Endpoint) login(ctx context.Context, client *clientv3.Client, refused string) (token string, err error) {
	if e.config.User == "" {
		return "", nil
	}
	select {
	case token = <-e.token:
		defer func() { e.token <- token }()
	case <-ctx.Done():
		return "", ctx.Err()
	}
	if token != refused {
		return token, nil
	}
	answer, err := e.authenticate(ctx, client)
	switch {
	case errors.Is(err, rpctypes.ErrAuthNotEnabled):
		return "", nil
	case err != nil:
		return token, err
	default:
		return answer.Token, nil
	}
}

// authenticate sends the password, unless etcd has recently rejected it. Every attempt costs etcd a bcrypt hash.
func (e *Endpoint) authenticate(ctx context.Context, client *clientv3.Client) (*clientv3.AuthenticateResponse, error) {
	password := e.config.Password()
	if err := e.logins.Admit(password); err != nil {
		return nil, err
	}

	response, err := client.Authenticate(ctx, e.config.User, password)
	switch {
	case errors.Is(err, rpctypes.ErrAuthFailed):
		e.logins.Reject(password, err)
	case err == nil, errors.Is(err, rpctypes.ErrAuthNotEnabled):
		e.logins.Clear(password)
	}

	return response, err
}

// failFast stops a call from waiting for a connection, so that its error explains why there is none and shows that nothing was sent.
func failFast(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	var to peer.Peer
	err := invoke(ctx, method, request, reply, conn, append(slices.Clip(options), grpc.WaitForReady(false), grpc.Peer(&to))...)
	if status.Code(err) == codes.Unavailable && to.Addr == nil {
		text := strings.TrimPrefix(status.Convert(err).Message(), `connection error: desc = "transport: `)
		return external.Unsent(errors.New(strings.TrimPrefix(strings.TrimSuffix(text, `"`), "Error while dialing: ")))
	}
	return err
}

// do runs a request. A member without a leader rejects the request instead of blocking.
func (e *Endpoint) do(ctx context.Context, request func(context.Context, *clientv3.Client) error) error {
	client, err := e.client()
	if err != nil {
		return external.Unsent(err)
	}
	ctx, token := clientv3.WithRequireLeader(ctx), noLogin
	for range 2 {
		if token, err = e.login(ctx, client, token); err != nil {
			break
		}
		as := ctx
		if token != "" {
			as = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
		}
		err = request(as, client)
		if !errors.Is(err, rpctypes.ErrInvalidAuthToken) && !errors.Is(err, rpctypes.ErrAuthOldRevision) && !errors.Is(err, rpctypes.ErrUserEmpty) {
			return e.classify(explain(err))
		}
	}
	return external.Unsent(e.classify(explain(err)))
}

// classify marks an error as a rejection of the server's credentials, if it is one.
func (e *Endpoint) classify(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, rpctypes.ErrAuthFailed):
		password := rejection.Credential{
			Verifier: "etcd", Noun: "password", Setting: "store.etcd.password_file", File: e.config.PasswordFile,
		}

		return password.Rejected(err, fmt.Sprintf("it is wrong, or user %q does not exist", e.config.User))
	}

	certificate := rejection.Certificate("etcd", "store.etcd.certificate_file", e.config.CertificateFile)

	rejected := rejection.In(certificate.ClassifyTLS(e.tls.Alert()))
	if rejected == nil {
		return err
	}

	rejected.Err = err // it says whether the request was sent

	return rejected
}

// explain translates etcd's errors into the errors of external.Endpoint.
func explain(err error) error {
	switch {
	case errors.Is(err, rpctypes.ErrNoLeader), errors.Is(err, rpctypes.ErrTooManyRequests):
		return external.Unsent(err)
	case errors.Is(err, rpctypes.ErrAuthFailed), errors.Is(err, rpctypes.ErrUserEmpty):
		return fmt.Errorf("%w: %w; check user and password_file", store.ErrUnusable, err)
	case errors.Is(err, rpctypes.ErrPermissionDenied):
		return fmt.Errorf("%w: %w; the user needs readwrite permission on the prefix", store.ErrUnusable, err)
	case errors.Is(err, rpctypes.ErrTooManyOps):
		return fmt.Errorf("%w: %w; run etcd with --max-txn-ops=128 (the default) or higher", store.ErrTooLarge, err)
	case errors.Is(err, rpctypes.ErrRequestTooLarge):
		return fmt.Errorf("%w: %w; run etcd with --max-request-bytes=1572864 (the default) or higher", store.ErrTooLarge, err)
	case errors.Is(err, rpctypes.ErrNoSpace): // also returned for the write that exceeds the quota, which is applied
		return fmt.Errorf("%w: %w; compact and defragment etcd, and disarm its alarm", store.ErrDiskFull, err)
	case errors.Is(err, rpctypes.ErrCompacted):
		return external.ErrCompacted
	case errors.Is(err, rpctypes.ErrLeaseNotFound):
		return external.ErrLeaseLost
	default:
		return err
	}
}

// Read implements external.Endpoint. The first range is linearizable, and the others are read at its
// revision. A transaction would be simpler, but before 3.4.20 and 3.5.7, an etcd that is out of space rejects even read-only transactions.
func (e *Endpoint) Read(ctx context.Context, prefixes ...string) (pairs []external.Pair, err error) {
	err = e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		pairs = nil
		var revision int64 // 0 is the newest
		for _, prefix := range prefixes {
			answer, err := client.Get(ctx, e.config.Prefix+prefix, clientv3.WithPrefix(), clientv3.WithRev(revision))
			if err != nil {
				return err
			}
			revision = cmp.Or(revision, answer.Header.GetRevision())
			for _, kv := range answer.Kvs {
				pair := store.Pair{Key: e.relative(kv.GetKey()), Value: kv.GetValue(), ModRevision: unsigned(kv.GetModRevision())}
				pairs = append(pairs, external.Pair{Pair: pair, Leased: kv.GetLease() != 0})
			}
		}
		return nil
	})
	return pairs, err
}

// CheckQuota implements external.Quota with a put whose condition never holds: etcd checks the quota
// first. Unlike the list of alarms, that needs no permission beyond the prefix.
func (e *Endpoint) CheckQuota(ctx context.Context) error {
	return e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		key := e.config.Prefix + "quota"
		_, err := client.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "<", 0)).Then(clientv3.OpPut(key, "")).Commit()
		return err
	})
}

// Count implements external.Endpoint.
func (e *Endpoint) Count(ctx context.Context, prefix string) (keys int, err error) {
	err = e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		response, err := client.Get(ctx, e.config.Prefix+prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil {
			keys = int(response.Count)
		}
		return err
	})
	return keys, err
}

func (e *Endpoint) relative(key []byte) string {
	return strings.TrimPrefix(string(key), e.config.Prefix)
}

func unsigned(revision int64) uint64 { return uint64(revision) } //nolint:gosec // never negative
func signed(revision uint64) int64   { return int64(revision) }  //nolint:gosec // a revision that overflows matches no key

// Write implements external.Endpoint.
func (e *Endpoint) Write(ctx context.Context, w external.Write) (revision uint64, err error) {
	var checks []clientv3.Cmp
	for _, c := range w.Checks {
		checks = append(checks, clientv3.Compare(clientv3.ModRevision(e.config.Prefix+c.Key), "=", signed(c.ModRevision)))
	}
	var ops []clientv3.Op
	for _, op := range w.Ops {
		if op.Delete {
			ops = append(ops, clientv3.OpDelete(e.config.Prefix+op.Key))
		} else {
			ops = append(ops, clientv3.OpPut(e.config.Prefix+op.Key, string(op.Value), clientv3.WithLease(leaseID(w.Lease))))
		}
	}
	if w.Drop != "" {
		ops = append(ops, clientv3.OpDelete(e.config.Prefix+w.Drop, clientv3.WithPrefix()))
	}
	err = e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		answer, err := client.Txn(ctx).If(checks...).Then(ops...).Commit()
		if err != nil {
			return err
		}
		if !answer.Succeeded {
			return store.ErrConflict
		}
		revision = unsigned(answer.Header.GetRevision())
		return nil
	})
	return revision, err
}

// Watch implements external.Endpoint. etcd never splits a revision's events. The watch starts at the last known revision, because a compaction
// at exactly the next one could drop its deletions without being reported.
func (e *Endpoint) Watch(ctx context.Context, after uint64, apply func([]store.Commit) error) error {
	return e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		head, err := client.Get(ctx, e.config.Prefix+external.HeadKey)
		if err != nil {
			return err
		}
		if len(head.Kvs) > 0 && unsigned(head.Kvs[0].GetModRevision()) == after {
			after = unsigned(head.Header.GetRevision()) // the last commit may be older than all history
		}
		watcher := clientv3.NewWatcher(client) // a stream of its own, with this token
		defer watcher.Close()                  //nolint:errcheck // the watch has already failed or been canceled
		for answer := range watcher.Watch(ctx, e.config.Prefix, clientv3.WithPrefix(), clientv3.WithRev(signed(after))) {
			if err := answer.Err(); err != nil {
				return err
			}
			var commits []store.Commit
			for _, event := range answer.Events {
				revision := unsigned(event.Kv.GetModRevision())
				if revision <= after {
					continue
				}
				if len(commits) == 0 || commits[len(commits)-1].Revision != revision {
					commits = append(commits, store.Commit{Revision: revision})
				}
				c := &commits[len(commits)-1]
				c.Ops = append(c.Ops, store.Op{Key: e.relative(event.Kv.GetKey()), Value: event.Kv.GetValue(), Delete: event.Type == clientv3.EventTypeDelete})
			}
			if len(commits) == 0 {
				continue
			}
			if err := apply(commits); err != nil {
				return err
			}
			after = commits[len(commits)-1].Revision // in case do calls this again
		}
		return errors.New("the watch was closed")
	})
}

// leaseID parses a lease returned by Grant. An empty or malformed string yields clientv3.NoLease.
func leaseID(lease string) clientv3.LeaseID {
	id, _ := strconv.ParseInt(lease, 16, 64)
	return clientv3.LeaseID(id)
}

// Grant implements external.Endpoint.
func (e *Endpoint) Grant(ctx context.Context) (lease string, ttl time.Duration, err error) {
	err = e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		answer, err := client.Grant(ctx, leaseSeconds)
		if err == nil {
			lease, ttl = strconv.FormatInt(int64(answer.ID), 16), time.Duration(answer.TTL)*time.Second
		}
		return err
	})
	return lease, ttl, err
}

// Renew implements external.Endpoint.
func (e *Endpoint) Renew(ctx context.Context, lease string) error {
	return e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.KeepAliveOnce(ctx, leaseID(lease))
		return err
	})
}

// Revoke implements external.Endpoint.
func (e *Endpoint) Revoke(ctx context.Context, lease string) error {
	return e.do(ctx, func(ctx context.Context, client *clientv3.Client) error {
		if _, err := client.Revoke(ctx, leaseID(lease)); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return err
		}
		return nil
	})
}
