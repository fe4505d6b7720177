package http2_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	xhttp2 "golang.org/x/net/http2"
	xhpack "golang.org/x/net/http2/hpack"

	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

// distant returns the ends of a connection whose bytes are on their way for delay. It is a stand-in for the kernel's, on the
// clock of a test, with as much room as a sender wants. With nagle, what far writes goes through Nagle's algorithm (RFC 896), as
// that of applications which leave it on: no segment that is not full leaves while another one is not acknowledged, and the
// receiver acknowledges with what it writes, after two full segments, or after 40 ms.
func distant(delay time.Duration, nagle bool) (near, far net.Conn) {
	near, a := net.Pipe()
	b, far := net.Pipe()
	acks := make(chan struct{}, 1)
	there, back := make(chan []byte, 1<<16), make(chan []byte, 1<<16)
	go collect(a, there)
	go deliver(b, there, delay)
	go collect(b, back)
	if nagle {
		held := back
		back = make(chan []byte, 1<<16)
		go hold(held, back, acks)
	}
	go deliver(a, back, delay)
	if nagle {
		return &acking{near, acks}, far
	}
	return near, far
}

// acking tells of writes, which carry acknowledgements.
type acking struct {
	net.Conn

	acks chan struct{}
}

func (a *acking) Write(b []byte) (int, error) {
	a.QuickAck()
	return a.Conn.Write(b)
}

// Peek and EmptyReads are those of sock.Conn, as is QuickAck.
func (*acking) Peek() (int, error) { return 0, syscall.EAGAIN }
func (*acking) EmptyReads() uint32 { return 0 }

func (a *acking) QuickAck() {
	select {
	case a.acks <- struct{}{}:
	default:
	}
}

func collect(from net.Conn, to chan<- []byte) {
	defer close(to)
	b := make([]byte, 64<<10)
	for {
		n, err := from.Read(b)
		if err != nil {
			return
		}
		to <- bytes.Clone(b[:n])
	}
}

func deliver(to net.Conn, from <-chan []byte, delay time.Duration) {
	defer func() { _ = to.Close() }()
	type parcel struct {
		b   []byte
		due time.Time
	}
	way := make(chan parcel, 1<<16)
	go func() {
		defer close(way)
		for b := range from {
			way <- parcel{b, time.Now().Add(delay)}
		}
	}()
	for p := range way {
		if wait := time.Until(p.due); wait > 0 {
			<-time.After(wait)
		}
		if _, err := to.Write(p.b); err != nil {
			for range way { // nobody takes it any more
			}
			return
		}
	}
}

// hold is Nagle's algorithm over a loopback interface.
func hold(from <-chan []byte, to chan<- []byte, acks <-chan struct{}) {
	defer close(to)
	const segment = 65483
	var waits []byte
	unacked := 0
	var late <-chan time.Time
	for {
		for len(waits) >= segment || len(waits) > 0 && unacked == 0 {
			n := min(len(waits), segment)
			to <- waits[:n:n]
			waits = waits[n:]
			if unacked += n; unacked >= 2*segment {
				unacked = 0
			}
			late = time.After(40 * time.Millisecond)
		}
		select {
		case b, ok := <-from:
			if !ok {
				return
			}
			waits = append(waits, b...)
		case <-acks:
			unacked = 0
		case <-late:
			unacked = 0
		}
	}
}

// sender is a peer that sends as much as it may on many streams, and keeps the books.
type sender struct {
	fr *xhttp2.Framer

	mu      sync.Mutex
	changed *sync.Cond
	conn    int
	first   int            // what a stream begins with
	most    int            // streams that it may have
	streams map[uint32]int // those that are open, with what each may send
	sent    map[uint32]bool
	dead    bool
}

func newSender(fr *xhttp2.Framer) *sender {
	s := &sender{fr: fr, conn: 65535, first: 65535, streams: map[uint32]int{}, sent: map[uint32]bool{}}
	s.changed = sync.NewCond(&s.mu)
	return s
}

// take takes a frame that came.
func (s *sender) take(f xhttp2.Frame) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch f := f.(type) {
	case *xhttp2.SettingsFrame:
		if v, ok := f.Value(xhttp2.SettingInitialWindowSize); ok {
			for id := range s.streams {
				s.streams[id] += int(v) - s.first
			}
			s.first = int(v)
		}
		if v, ok := f.Value(xhttp2.SettingMaxConcurrentStreams); ok {
			s.most = int(v)
		}
	case *xhttp2.WindowUpdateFrame:
		if f.StreamID == 0 {
			s.conn += int(f.Increment)
		} else if _, ok := s.streams[f.StreamID]; ok && !s.sent[f.StreamID] {
			s.streams[f.StreamID] += int(f.Increment)
		}
	case *xhttp2.DataFrame:
		if f.StreamEnded() {
			delete(s.streams, f.StreamID)
		}
	case nil:
		s.dead = true
	}
	s.changed.Broadcast()
}

// short returns by how much the connection's window is smaller than all that its streams may send, those that could be opened
// included, once nothing is on its way any more.
func (s *sender) short() int {
	<-time.After(time.Second)
	s.mu.Lock()
	defer s.mu.Unlock()
	all := max(0, s.most-len(s.streams)) * s.first
	for _, w := range s.streams {
		all += w
	}
	return max(0, all-s.conn)
}

// send sends n bytes on a stream, and its end.
func (s *sender) send(id uint32, n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	zeros := make([]byte, 16<<10)
	for n > 0 && !s.dead {
		k := min(n, len(zeros), s.conn, s.streams[id])
		if k <= 0 {
			s.changed.Wait()
			continue
		}
		n -= k
		s.conn -= k
		s.streams[id] -= k
		_ = s.fr.WriteData(id, n == 0, zeros[:k])
	}
	s.streams[id], s.sent[id] = 0, true // it counts as open until it is answered
}

// request sends the head of a request.
func (s *sender) request(r *raw, id uint32, path string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.streams[id] = s.first
	r.request(id, false, "POST", path)
}

// counting answers with the length of the request's body. It stops reading when it has had most, if that is not 0.
type counting struct {
	*answer

	body    l7.Body
	n, most int
	stalled chan<- struct{}
}

func (c *counting) Head(w l7.Waker) (*l7.ResponseHead, error) {
	for {
		if c.most > 0 && c.n >= c.most {
			c.most = 1 << 30
			c.stalled <- struct{}{}
			return nil, l7.ErrPending
		}
		view, err := c.body.Next(64<<10, w)
		c.n += len(view)
		if errors.Is(err, io.EOF) {
			c.answer = text(strconv.Itoa(c.n))
			return c.answer.Head(w)
		}
		if err != nil {
			return nil, err
		}
	}
}

// newSending returns the sending end of a connection to a server that counts what it gets.
func newSending(t *testing.T, near, far net.Conn, change func(*http2.ServerConfig)) (*raw, *sender) {
	t.Helper()
	cfg := http2.ServerConfig{}
	cfg.Handler = l7test.Handler(func(ex *l7.Exchange) l7.Response { return &counting{answer: text(""), body: ex.Body} })
	if change != nil {
		change(&cfg)
	}
	go func() { _ = http2.NewServer(cfg).NewConn(near, l7.ConnInfo{}).Serve(t.Context()) }()
	r := &raw{Framer: xhttp2.NewFramer(far, far), tb: t, nc: far}
	r.enc = xhpack.NewEncoder(&r.out)
	r.bytes(xhttp2.ClientPreface)
	r.check(r.WriteSettings())
	return r, newSender(r.Framer)
}

// uploads sends n bytes so many times.
func uploads(t *testing.T, near, far net.Conn, times, n int) {
	t.Helper()
	r, s := newSending(t, near, far, nil)
	defer func() { _ = far.Close() }()
	for i := range times {
		id := uint32(2*i + 1)
		s.request(r, id, "/")
		go s.send(id, n)
		for answered := false; !answered; {
			f, err := r.ReadFrame()
			if err != nil {
				t.Error(err)
				return
			}
			s.take(f)
			_, answered = f.(*xhttp2.DataFrame)
		}
	}
}

// downloads asks for n bytes so many times.
func downloads(t *testing.T, near, far net.Conn, times, n int) {
	t.Helper()
	go func() {
		p := newRawPeer(t, far, nil)
		s := newSender(p.Framer)
		for {
			f, err := p.ReadFrame()
			if err != nil {
				s.take(nil)
				return
			}
			if id := f.Header().StreamID; f.Header().Type == xhttp2.FrameHeaders {
				s.mu.Lock()
				s.streams[id] = s.first
				p.head(id, false, ":status: 200")
				s.mu.Unlock()
				go s.send(id, n)
			}
			s.take(f)
		}
	}()
	pool := http2.NewPool(http2.PoolConfig{PingAfter: -1, PoolConfig: l7.PoolConfig{Dial: func(context.Context) (net.Conn, error) { return near, nil }}})
	defer pool.CloseIdle()
	for range times {
		if got := pull(pool.Forward(newExchange("GET /", nil)), false); len(got.Body) != n {
			t.Errorf("got %d bytes, status %d %s", len(got.Body), got.Status, got.Reason)
		}
	}
}

// TestDistance: a stream's window grows with the distance, and nobody waits for the other in turns.
func TestDistance(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		delay    time.Duration
		nagle    bool
		times, n int
		most     time.Duration
	}{
		"50 ms away":                    {delay: 25 * time.Millisecond, times: 1, n: 16 << 20, most: time.Second},
		"Nagle's algorithm, a stand-in": {nagle: true, times: 1, n: 16 << 20, most: 200 * time.Millisecond},
		"Nagle's algorithm, a stand-in, with short messages": {nagle: true, times: 50, n: 100_000, most: 200 * time.Millisecond},
	} {
		for way, carry := range map[string]func(t *testing.T, near, far net.Conn, times, n int){"up": uploads, "down": downloads} {
			t.Run(name+", "+way, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					near, far := distant(row.delay, row.nagle)
					began := time.Now()
					carry(t, near, far, row.times, row.n)
					if took := time.Since(began); took > row.most {
						t.Errorf("%d times %d bytes took %s", row.times, row.n, took)
					}
					<-time.After(time.Minute) // what is on its way arrives
				})
			})
		}
	}
}

// TestStalledReaders: streams that nobody reads hold what they were granted, however far that had grown, and don't hold up the
// others: all that the peer may send on its streams fits into the connection's window at any time.
func TestStalledReaders(t *testing.T) {
	t.Parallel()
	const streams, stalls = 100, 10
	synctest.Test(t, func(t *testing.T) {
		near, far := distant(5*time.Millisecond, false)
		stalled := make(chan struct{})
		r, s := newSending(t, near, far, func(cfg *http2.ServerConfig) {
			cfg.Bounds.Streams = streams
			cfg.Handler = l7test.Handler(func(ex *l7.Exchange) l7.Response {
				c := &counting{answer: text(""), body: ex.Body}
				if string(ex.Request.Path) == "/stalls" {
					c.most, c.stalled = 8<<20, stalled
				}
				return c
			})
		})
		answers := make(chan string, streams)
		go func() {
			for {
				f, err := r.ReadFrame()
				if err != nil {
					s.take(nil)
					return
				}
				s.take(f)
				if d, ok := f.(*xhttp2.DataFrame); ok && len(d.Data()) > 0 {
					answers <- string(d.Data())
				}
			}
		}()
		for i := range uint32(stalls) {
			s.request(r, 2*i+1, "/stalls")
			go s.send(2*i+1, 64<<20)
		}
		for range stalls {
			<-stalled
		}
		if n := s.short(); n > 0 {
			t.Errorf("%d streams that nobody reads leave the others %d bytes too little", stalls, n)
		}
		for i := uint32(stalls); i < streams; i++ {
			s.request(r, 2*i+1, "/")
			go s.send(2*i+1, 1<<20)
		}
		for range streams - stalls {
			if got := <-answers; got != "1048576" {
				t.Errorf("%s bytes came", got)
			}
		}
		if n := s.short(); n > 0 {
			t.Errorf("at the end %d bytes are missing", n)
		}
		_ = far.Close()
		<-time.After(time.Minute) // what is on its way arrives
	})
}
