package l7

import (
	"context"
	"log/slog"
	"net"
	"time"

	"github.com/meshd/meshd/proxy/http1"
)

// ServerConfig is what the connections of one listener share. Zero durations and limits
// take the defaults; a negative duration is no limit.
type ServerConfig struct {
	// Handler is called for each request. Required.
	Handler Handler
	// Sink, if not nil, is called once per exchange, on the goroutine that served it,
	// after its last byte. It must not block, and must copy what it keeps.
	Sink func(*Record)
	// Log gets faults of this proxy itself, with their error id. nil logs none.
	Log *slog.Logger
	// HeadTimeout is from a head's first byte to its last; 10 s.
	HeadTimeout time.Duration
	// IdleTimeout is how long a connection may wait for its next request; 5 min.
	IdleTimeout time.Duration
	// StreamIdle is how long a client may send nothing of a body that we wait for, or
	// read nothing of a response; 5 min. It doesn't apply to tunnels and gRPC, nor to the
	// body of a request whose response has begun.
	StreamIdle time.Duration
	// Crowded, if not nil, reports that there are few connections left. Those that wait
	// for a body call it about once a second, from any goroutine.
	Crowded func() bool
	// BodyGrace is how long a client may keep us waiting for a body of declared length
	// before it must have come at 1 KiB/s, while Crowded reports true; 10 s.
	BodyGrace time.Duration
	// Limits bound the head of a request.
	Limits http1.Limits
}

// WithDefaults returns cfg with its zero values filled.
func (cfg ServerConfig) WithDefaults() ServerConfig {
	SetDefault(&cfg.HeadTimeout, 10*time.Second)
	SetDefault(&cfg.IdleTimeout, 5*time.Minute)
	SetDefault(&cfg.StreamIdle, 5*time.Minute)
	SetDefault(&cfg.BodyGrace, 10*time.Second)
	cfg.Limits = cfg.Limits.WithDefaults()
	return cfg
}

// PoolConfig is about the connections to one endpoint. Zero values take the defaults; a
// negative duration is no limit.
type PoolConfig struct {
	// Dial opens a connection, with TLS and the check of the peer's identity done. ctx
	// carries ConnectTimeout. Under TLS, a read must return io.EOF only if the peer
	// announced the end, as a response may be as long as its connection: crypto/tls also
	// returns it for an end of TCP between two records. Required.
	Dial func(ctx context.Context) (net.Conn, error)
	// ConnectTimeout bounds Dial; 1 s.
	ConnectTimeout time.Duration
	// IdleTimeout is how long an unused connection is kept; 60 s.
	IdleTimeout time.Duration
	// MaxIdle is how many unused connections are kept over HTTP/1; 256.
	MaxIdle int
	// AnswerTimeout is how long an exchange may be silent, both ways, before its response
	// begins; 1 h. It doesn't apply to gRPC, whose callers set a deadline.
	AnswerTimeout time.Duration
	// StreamIdle is how long all others may be silent: exchanges whose response has begun,
	// tunnels and gRPC. The default is no limit.
	StreamIdle time.Duration
	// Limits bound the head of a response.
	Limits http1.Limits
}

// WithDefaults returns cfg with its zero values filled.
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
