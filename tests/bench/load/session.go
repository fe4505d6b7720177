package load

import (
	"errors"
	"fmt"
	"io"
	"os"
	"time"
)

// patience is how long the client waits for an overdue response.
const patience = time.Minute

// Job describes the traffic of a session.
type Job struct {
	// Address is the server's IPv4 address and port.
	Address string
	// Greet, if set, runs on each new connection before its first request. It can negotiate a tunnel.
	Greet func(io.ReadWriter) error
	// Path is requested, and must return Length bytes.
	Path   string
	Length int
	// Request, if set, is sent instead of a GET of Path.
	Request []byte
	// Reply, if set, is the exact response to Request in a protocol other than HTTP.
	Reply []byte
	// Call is the kind of HTTP/2 call. If it is empty, the requests use HTTP/1.1.
	Call string

	// Connections is how many connections carry requests.
	Connections int
	// Reconnect gives each HTTP/1.1 request a new connection, which replaces an old one.
	// With Hold, the old one stays open until the session closes.
	Reconnect, Hold bool
	// Reset closes HTTP/1.1 connections with a TCP reset.
	Reset bool
	// Streams is how many requests each HTTP/2 connection carries at once. Slow is how
	// many additional streams it has whose endless responses are never read.
	Streams, Slow int
	// Downloads is how many additional HTTP/1.1 connections fetch HugePath over and over during a batch.
	Downloads int
	// DownloadEvery, if set, starts one download per this many requests instead, so that fast and
	// slow servers transfer the same amount. The first one starts after the Lead requests.
	DownloadEvery int

	// Rate is the average number of requests per second, which arrive as a Poisson process. Sessions
	// with the same Seed get the same arrivals. At 0, each connection sends as fast as it can.
	Rate int
	Seed uint64
	// Lead is how many requests at the start of each batch have no latency recorded,
	// because they find the server's caches cold.
	Lead int
}

// Result is what a session has measured.
type Result struct {
	// Requests is the number of responses, without downloads. Bytes is all that was received.
	Requests int
	Bytes    int64
	// Busy is how long the batches took in total.
	Busy time.Duration
	// OtherCPU is for callers that measure the CPU time of other processes during the batches.
	OtherCPU time.Duration
	// Latencies run from when a request was due to the last byte of its response. They aren't sorted.
	Latencies []time.Duration
	// Lateness is how long after it was due each request was sent. It is recorded only at a rate.
	Lateness []time.Duration
}

// Session is a client that keeps its connections open between batches of requests, so that
// servers can take turns every few milliseconds. It is for one goroutine.
type Session struct{ c *client }

// Open connects as the job says, and sends no request yet. The caller must close the session.
func (j Job) Open() (*Session, error) {
	c, err := newClient(j)
	if err != nil {
		return nil, err
	}
	if err := c.connect(); err != nil {
		return nil, errors.Join(err, c.close())
	}
	return &Session{c}, nil
}

// Run sends a batch of exactly this many requests, and returns when it has every response.
// It blocks its thread. After an error, the session can only be closed.
func (s *Session) Run(requests int) error {
	c := s.c
	start := c.now()
	defer func() { c.out.Busy += c.now() - start }()
	c.sent, c.unsent, c.progress, c.next = 0, requests, start, start+c.arrivals.gap()
	if c.job.DownloadEvery == 0 {
		c.dueDownloads = c.job.Downloads
	}
	if err := c.startDownloads(); err != nil {
		return err
	}
	for c.unsent+c.under+c.downloading > 0 {
		if c.now()-c.progress > patience {
			return fmt.Errorf("%d requests to %s got no response within %s", c.under+c.downloading, c.job.Address, patience)
		}
		if err := errors.Join(c.dispatch(), c.startDownloads(), c.flush()); err != nil {
			return err
		}
		events, err := c.poll.wait(100)
		if err != nil {
			return err
		}
		for _, e := range events {
			if e.Fd == alarmNumber {
				c.alarm.quiet()
			} else if err := c.receive(int(e.Fd)); err != nil {
				return err
			}
		}
	}
	return nil
}

// Take returns what was measured since the last call.
func (s *Session) Take() Result {
	out := s.c.out
	s.c.out = Result{}
	return out
}

// Close closes the connections.
func (s *Session) Close() error { return s.c.close() }

// TakeHeld hands over the sockets that Job.Hold has kept open. The caller must close them.
func (s *Session) TakeHeld() []*os.File {
	var files []*os.File
	for _, fd := range s.c.held {
		files = append(files, os.NewFile(uintptr(fd), "held socket"))
	}

	s.c.held = nil

	return files
}
