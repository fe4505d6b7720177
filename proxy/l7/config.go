package l7

import (
	"context"
	"log/slog"
	"net"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/multiplex"
)

// ServerConfig holds the settings shared by a listener's connections. Zero durations and
// limits use the defaults, and a negative duration means no limit.
type ServerConfig struct {
	// Handler is called for each request. Required.
	Handler Handler
	// Sink, if not nil, is called once per exchange, on the goroutine that served it,
	// after its last byte. It must not block, and must copy what it keeps.
	Sink func(*Record)
	// Log receives the proxy's internal errors, with their error IDs. If it is nil, nothing is logged.
	Log *slog.Logger
	// HeadTimeout limits the time from a head's first byte to its last. The default is 10 s.
	HeadTimeout time.Duration
	// IdleTimeout is how long a connection may wait for its next request. The default is 5 min.
	IdleTimeout time.Duration
	// StreamIdle is how long a client may stall while sending a body or reading a response. The default is 5 min. It
	// doesn't apply to tunnels, to gRPC, or to a request body once the response has started.
	StreamIdle time.Duration
	// Crowded, if not nil, reports whether connections are running low. Connections that are
	// waiting for a body call it about once a second, from any goroutine.
	Crowded func() bool
	// BodyGrace is the grace period after which a body of declared length must arrive at 1
	// KiB/s or faster, while Crowded returns true. The default is 10 s.
	BodyGrace time.Duration
	// Limits applies to request heads.
	Limits http1.Limits
}

// WithDefaults returns cfg with its zero values set to the defaults.
func (cfg ServerConfig) WithDefaults() ServerConfig {
	SetDefault(&cfg.HeadTimeout, 10*time.Second)
	SetDefault(&cfg.IdleTimeout, 5*time.Minute)
	SetDefault(&cfg.StreamIdle, 5*time.Minute)
	SetDefault(&cfg.BodyGrace, 10*time.Second)
	cfg.Limits = cfg.Limits.WithDefaults()
	return cfg
}

// PoolConfig configures the connections to one endpoint. Zero values use the defaults, and a negative duration means no limit.
type PoolConfig struct {
	// Dial opens a connection, including any TLS handshake and identity verification. ctx carries ConnectTimeout. With
	// TLS, a read must return io.EOF only after close_notify, because a response may be delimited by the end of the
	// connection; crypto/tls also returns it when TCP closes between two records. Required.
	Dial func(ctx context.Context) (net.Conn, error)
	// Shared, if not nil, offers small HTTP/1 exchanges a channel of a multiplexed link instead of a connection. The pool doesn't close it.
	Shared *multiplex.Group
	// ConnectTimeout is the time limit for Dial. The default is 1 s.
	ConnectTimeout time.Duration
	// IdleTimeout is how long an idle connection is kept. The default is 60 s.
	IdleTimeout time.Duration
	// MaxIdle is the maximum number of idle HTTP/1 connections. The default is 256.
	MaxIdle int
	// AnswerTimeout is how long an exchange may be idle in both directions before its response starts.
	// The default is 1 h. It doesn't apply to gRPC, whose callers set a deadline.
	AnswerTimeout time.Duration
	// StreamIdle is the idle timeout for everything else: exchanges whose response has started, tunnels and gRPC. The default is no limit.
	StreamIdle time.Duration
	// Limits applies to response heads.
	Limits http1.Limits
}

// WithDefaults returns cfg with its zero values set to the defaults.
func (cfg PoolConfig) WithDefaults() PoolConfig {
	SetDefault(&cfg.ConnectTimeout, time.Second)
	SetDefault(&cfg.IdleTimeout, time.Minute)
	SetDefault(&cfg.AnswerTimeout, time.Hour)
	SetDefault(&cfg.StreamIdle, 0)
	if cfg.MaxIdle == 0 {
		cfg.MaxIdle = 256
	}
	cfg.Limits = cfg.Limits.WithDefaults()
	return cfg
}

// SetDefault sets a zero duration to a default, and a negative one to 0, which is no
// limit.
func SetDefault(d *time.Duration, value time.Duration) {
	if *d == 0 {
		*d = value
	}
	*d = max(*d, 0)
}
