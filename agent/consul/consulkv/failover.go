package consulkv

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptrace"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// responseTimeout exceeds the 7 seconds for which Consul holds a request during an election, and blockingTimeout exceeds its longest wait.
	responseTimeout, blockingTimeout = 10 * time.Second, 11 * time.Minute
	// retryWindow is how long a request is retried after its first failure. It covers an election with Consul's default timing.
	retryWindow = 15 * time.Second
	// quickConnections is what remains, next to the blocking queries, of the 200 connections that Consul accepts from one address.
	quickConnections = 40
	// maxBody is Consul's default limit for a request. A larger one is sent only once.
	maxBody = 512 << 10
)

// A Consul server responds with 500 and one of these errors if it can't reach its leader.
var (
	notApplied   = regexp.MustCompile(`No cluster leader|failed to get conn|failed to start stream|node is not the leader`)
	maybeApplied = regexp.MustCompile(`rpc error.*(EOF|connection|broken pipe|i/o |stream closed|shutdown)|leadership lost|Not ready to serve`)
)

// failover is a RoundTripper that uses one of Consul's servers until it fails, and then the next one.
type failover struct {
	log       *slog.Logger
	addresses []string
	// Blocking queries have their own connections, so that they can't delay a renewal.
	quick, blocking []consul.Transport
	current         atomic.Pointer[selection]
}

// A selection is the period in which one server is in use.
type selection struct {
	server int
	since  time.Time
	// after calls a function once end is called.
	after func(func()) (stop func() bool)
	end   func()
}

func newSelection(server int, since time.Time) *selection {
	ctx, cancel := context.WithCancel(context.Background())
	return &selection{server, since, func(f func()) func() bool { return context.AfterFunc(ctx, f) }, cancel}
}

func newFailover(cfg Config, log *slog.Logger) *failover {
	f := &failover{log: log, addresses: cfg.Servers}
	for _, to := range cfg.connections() {
		quick, blocking := to.Transport(), to.Transport()
		quick.ResponseHeaderTimeout, quick.MaxConnsPerHost = responseTimeout, quickConnections
		blocking.ResponseHeaderTimeout = blockingTimeout
		blocking.DialContext, blocking.DialTLSContext = withProbes(blocking.DialContext), withProbes(blocking.DialTLSContext)
		f.quick, f.blocking = append(f.quick, quick), append(f.blocking, blocking)
	}

	first := rand.N(len(f.quick)) //nolint:gosec // spreads the hosts, which usually share one list
	f.current.Store(newSelection(first, time.Time{}))

	return f
}

type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// withProbes makes a blocking query fail about 10 seconds after its server has lost power.
func withProbes(dial dialFunc) dialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		inner := conn
		if secure, ok := conn.(*tls.Conn); ok {
			inner = secure.NetConn()
		}
		if tcp, ok := inner.(*net.TCPConn); ok {
			_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: 2 * time.Second, Count: 3}) // the defaults only take longer
		}
		return conn, err
	}
}

// RoundTrip implements http.RoundTripper. It repeats a write only if Consul can't have applied it, because a second check-and-set would
// report that the first one failed.
func (f *failover) RoundTrip(req *http.Request) (*http.Response, error) {
	var body []byte
	if req.Body != nil {
		defer req.Body.Close() //nolint:errcheck // only read
		var err error
		if body, err = io.ReadAll(io.LimitReader(req.Body, maxBody+1)); err != nil {
			return nil, err
		}
	}
	backoff := retry.Backoff{Min: 10 * time.Millisecond, Max: time.Second, Jitter: retry.Spread}
	var failed time.Time
	for tries := 1; ; tries++ {
		at := f.current.Load()
		resp, result, err := f.try(req, at, body)
		if result == limited {
			return f.tryOthers(req, *at, body, resp)
		}
		if result == responded || req.Context().Err() != nil {
			return resp, err
		}
		f.leave(req.Context(), at, err)
		if failed.IsZero() {
			req, failed = withoutWait(req), time.Now()
		}
		exhausted := tries >= len(f.quick) && time.Since(failed) > retryWindow
		if exhausted || result == unknown && !isIdempotent(req) || len(body) > maxBody || !backoff.Wait(req.Context()) {
			return resp, err
		}
	}
}

// tryOthers sends a rate-limited request to each of the other servers once, and returns rejection if none serves it. The selection
// stays, because moving the host's blocking queries would add to the load.
func (f *failover) tryOthers(req *http.Request, at selection, body []byte, rejection *http.Response) (*http.Response, error) {
	if len(body) > maxBody {
		return rejection, nil
	}

	busy := at.server
	attempt := req

	for _, server := range rand.Perm(len(f.quick)) { //nolint:gosec // this only spreads the load
		if server == busy {
			continue
		}

		at.server = server

		resp, result, err := f.try(attempt, &at, body)
		if result == responded || result == unknown && !isIdempotent(req) {
			return resp, err
		}

		if result != limited {
			attempt = withoutWait(req)
		}
	}

	return rejection, nil
}

func isIdempotent(req *http.Request) bool {
	return req.Method == http.MethodGet || strings.HasPrefix(req.URL.Path, renewPath) || strings.HasPrefix(req.URL.Path, destroyPath)
}

// leave selects the next server, unless another request already has. err is nil if the server responded that it has no leader.
func (f *failover) leave(ctx context.Context, at *selection, err error) {
	if !f.current.CompareAndSwap(at, newSelection((at.server+1)%len(f.quick), time.Now())) { //nolint:contextcheck // a selection outlives the request
		return
	}
	if at.end(); time.Since(at.since) > retryWindow { // don't log every attempt during an outage
		f.log.WarnContext(ctx, "a Consul server failed; trying the next one", slog.String("server", f.addresses[at.server]),
			slog.Any("error", cmp.Or(err, errors.New("it cannot reach its leader"))))
	}
}

// withoutWait makes a blocking query return at once, so that a retry doesn't outlast the client's timeout.
func withoutWait(req *http.Request) *http.Request {
	req = req.Clone(req.Context())
	query := req.URL.Query()
	query.Del("index")
	req.URL.RawQuery = query.Encode()
	return req
}

// An outcome is what is known about one attempt.
type outcome int

const (
	responded outcome = iota
	unapplied
	unknown
	limited // rejected by the server's rate limit, and not applied
)

// try sends a request to one server. Unless the outcome is responded, the response needn't be closed.
func (f *failover) try(req *http.Request, at *selection, body []byte) (*http.Response, outcome, error) {
	var connected atomic.Bool
	ctx := httptrace.WithClientTrace(req.Context(), &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }})
	transport := f.quick[at.server]
	if req.Method == http.MethodGet && req.URL.Query().Has("index") {
		var cancel func()
		ctx, cancel = context.WithCancel(ctx)
		defer at.after(cancel)() // a server that hangs would never wake the query
		transport = f.blocking[at.server]
	}
	attempt := req.WithContext(ctx)
	switch attempt.Body = nil; {
	case len(body) > maxBody:
		attempt.Body = io.NopCloser(io.MultiReader(bytes.NewReader(body), req.Body))
	case len(body) > 0:
		attempt.Body = io.NopCloser(bytes.NewReader(body))
	}
	resp, err := transport.RoundTrip(attempt)
	switch {
	case err != nil && !connected.Load():
		return nil, unapplied, err
	case err != nil:
		return nil, unknown, err
	case resp.StatusCode != http.StatusInternalServerError && resp.StatusCode != http.StatusTooManyRequests:
		return resp, responded, nil
	}
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxBody))
	_ = resp.Body.Close()
	resp.Body = io.NopCloser(bytes.NewReader(text))
	switch {
	case err != nil:
		return nil, unknown, err
	case resp.StatusCode == http.StatusTooManyRequests:
		return resp, limited, nil
	case notApplied.Match(text):
		return resp, unapplied, nil
	case maybeApplied.Match(text):
		return resp, unknown, nil
	}
	return resp, responded, nil
}
