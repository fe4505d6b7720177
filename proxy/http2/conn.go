package http2

import (
	"encoding/binary"
	"errors"
	"io"
	"maps"
	"os"
	"runtime"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/hpack"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// A connection reads with a buffer of the first size, which has room for the longest
// frame, and with one of the second while much data comes. It writes with the same two.
// Data that waits for its consumer is in chunks.
var (
	buffers      = sock.BufferPool{Size: 18 << 10}
	largeBuffers = sock.BufferPool{Size: 64 << 10}
	chunks       = sock.BufferPool{Size: 1 << 10}
	largeChunks  = sock.BufferPool{Size: 16 << 10}
)

// tickInterval is how often a connection with streams looks for what is overdue.
const tickInterval = int64(time.Second)

// connHandler is the server's or the client's part of a conn. The reader calls it, without
// the lock.
type connHandler interface {
	// onHeaders gets a complete header block. It must put the block through c.dec to its
	// end, and not keep it. s is the stream if that is open, else nil. end says that the
	// stream ends with the block. An error ends the connection.
	onHeaders(id uint32, s *stream, block []byte, end bool) error
	// onSettings is called after the peer's settings were applied.
	onSettings()
	// onPong gets the answer to [conn.ping].
	onPong(data uint64)
	// onGoAway gets the last stream that the peer accepts.
	onGoAway(last uint32)
	// onTick looks for what is overdue, about once a second while streams are open. It
	// returns when to call it again if none is; 0 is never. An error ends the connection;
	// io.EOF does so in good order.
	onTick(now int64) (next int64, err error)
}

// conn is one connection, the same for a server and a client: frames, windows, settings, and
// the order in which streams are written.
//
// One goroutine, the reader, reads, in run. It waits for nothing but its socket: it puts what
// comes into streams, and wakes their consumers. Another one, the writer, exists while there
// is something to write: it pulls from the streams that are ready, in turns, and sends what
// they have in as few system calls as possible.
//
// mu guards all fields below it, and some of streams. It is never held during calls to other
// packages, or to a [streamOwner].
type conn struct {
	nc       *sock.DeadlineConn
	handler  connHandler
	limits   Limits
	count    *Counters
	isClient bool
	// writeTimeout is how long the peer may read nothing.
	writeTimeout time.Duration
	// headTimeout is for a header block, and for the first SETTINGS.
	headTimeout time.Duration
	// What the end of the connection, and malformed frames, mean to a stream.
	lostReason, malformedReason l7.Reason

	// The reader's.
	in            *sock.Buffer
	inFull        bool // the last read filled the buffer
	nagle         nagleDetector
	dec           *hpack.Decoder
	data          dataFrame
	headers       headerBlock
	gotSettings   bool // the peer's first SETTINGS came
	settingsAcked bool // the peer has applied ours
	prefaceRead   int  // bytes
	began         int64
	lastTick      int64
	nextTick      int64 // of handler.onTick if there are no streams
	floods        floodCounters
	listLimits    hpack.Limits // of the peer's field lists

	// The writer's.
	enc       *hpack.Encoder
	outBuffer *sock.Buffer
	out       []byte // to be written; in outBuffer
	outFull   bool   // more was ready than outBuffer had room for
	writeFunc func() // c.write, made once

	mu          sync.Mutex
	streams     map[uint32]*stream
	leftovers   map[uint32]leftover // of a server
	highestID   uint32              // of the newest stream
	openedIDs   uint64              // bit i: highestID-2i was opened
	firstReady  *stream
	lastReady   *stream
	control     []byte // frames that no window holds back
	answerBytes int    // of control that answer the peer
	settingAcks int    // to be sent
	tableSize   uint32 // that the peer's SETTINGS allow
	peer        peerSettings
	sendWindow  int64 // that the peer grants the connection
	recvWindow  int64 // that we granted
	consumed    int   // of recvWindow, and not granted again yet
	extraWindow int   // what streams have beyond their first window; see window.go

	writerRuns     bool
	writerWaits    bool
	writerMayEnd   bool          // if it has nothing to do
	writerWake     chan struct{} // one token
	writerEnded    chan struct{} // closed when it ended for good
	ticking        bool          // the reader calls onTick every second
	wakeWhenIdle   bool          // the reader, when the last stream is gone
	closing        bool          // nothing is read any more
	failure        *ConnError    // why, if the peer violated something
	writeFailed    bool
	abortReason    l7.Reason
	resetUpTo      uint32 // streams up to it may have been reset by us, and the peer not know yet
	lastAccepted   uint32 // the newest stream that the peer accepts, by its GOAWAY
	controlAllowed int    // frames without data that may still come; see [Limits.Control]
}

// peerSettings are what the peer announced.
type peerSettings struct {
	window     int64
	maxStreams uint32
	connect    bool // extended CONNECT (RFC 8441)
}

// init prepares c, whose fields up to headTimeout and listLimits are set.
func (c *conn) init(h connHandler, l Limits, count *Counters) {
	c.handler, c.limits, c.count = h, l.WithDefaults(), count
	c.dec, c.enc = hpack.NewDecoder(), hpack.NewEncoder(4096)
	c.peer = peerSettings{window: initialWindow, maxStreams: unlimitedStreams}
	c.tableSize = 4096
	c.sendWindow, c.recvWindow = initialWindow, int64(c.limits.Window)
	c.controlAllowed, c.lastAccepted = c.limits.Control, lastStream
	c.writerWake, c.writerEnded = make(chan struct{}, 1), make(chan struct{})
	c.writeFunc = c.write
	c.began = sock.Nanotime()
	c.lastTick, c.floods.since = c.began, c.began
	c.queuePreface()
}

// queuePreface queues what goes first: preface, SETTINGS, and the connection's window.
func (c *conn) queuePreface() {
	var s [6 * settingSize]byte
	settings := s[:0]
	if c.isClient {
		c.control = append(c.control, preface...)
		c.prefaceRead = len(preface) // the server sends none
		settings = appendSetting(settings, settingPush, 0)
	} else {
		settings = appendSetting(settings, settingMaxStreams, uint32(c.limits.Streams)) //nolint:gosec // a small number
		settings = appendSetting(settings, settingConnect, 1)
	}
	settings = appendSetting(settings, settingWindow, streamWindow)
	settings = appendSetting(settings, settingListSize, c.listLimits.ListSize)
	c.control = append(appendHeader(c.control, len(settings), frameSettings, 0, 0), settings...)
	if more := c.limits.Window - initialWindow; more > 0 {
		c.control = appendWindowUpdate(c.control, 0, more)
	}
}

// run reads until the connection ends, and returns why, when all of its streams are over. nil
// is an orderly end.
func (c *conn) run() error {
	c.mu.Lock()
	c.wakeWriter()
	c.mu.Unlock()
	err := c.read()
	failure, _ := errors.AsType[*ConnError](err)
	if failure != nil {
		c.countViolation(failure)
	}
	c.endStreams(failure, err)
	cut := time.AfterFunc(time.Second, c.nc.Abort) // a peer that reads nothing doesn't keep the writer
	<-c.writerEnded
	cut.Stop()
	c.in.Release()
	c.in = nil
	c.linger()
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func (c *conn) countViolation(e *ConnError) {
	n := &c.count.Violations
	switch e.Err {
	case ErrResets: //nolint:errorlint // each is set as it is
		n = &c.count.Resets
	case ErrControl:
		n = &c.count.Control
	case ErrContinuations:
		n = &c.count.Continuations
	case ErrAnswers:
		n = &c.count.Answers
	case ErrHeadTimeout:
		n = &c.count.HeadTimeouts
	default:
	}
	n.Add(1)
}

// read is the reader's loop. io.EOF is an orderly end.
func (c *conn) read() error {
	yields := runtime.GOMAXPROCS(0) == 1 // on one CPU there is mostly something to read afterwards
	for last := c.began; ; {
		c.nagle.beforeRead(c.nc)
		if yields {
			runtime.Gosched()
		}
		n, err := c.nc.ReadPooled((*readSource)(c), c.readUntil())
		switch {
		case n > 0:
			c.in.W += n
			c.inFull = c.in.W == len(c.in.B)
			if err := c.consume(); err != nil {
				return err
			}
		case errors.Is(err, sock.ErrInterrupted):
			c.nc.Resume()
		case !errors.Is(err, os.ErrDeadlineExceeded):
			return c.readError(err)
		}
		now := sock.Nanotime()
		c.nagle.afterRead(now - last)
		if last = now; err != nil || now-c.lastTick >= tickInterval {
			yields = runtime.GOMAXPROCS(0) == 1 // it follows the load
			if err := c.tick(now); err != nil {
				return err
			}
		}
	}
}

// readError distinguishes an orderly end from a failure of the socket.
func (c *conn) readError(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if errors.Is(err, io.EOF) && len(c.streams) > 0 {
		return io.ErrUnexpectedEOF
	}
	return err
}

// readUntil returns how long to wait for data.
func (c *conn) readUntil() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ticking = len(c.streams) > 0 || len(c.leftovers) > 0 || !c.gotSettings || c.headers.id != 0 || c.writerRuns
	if c.ticking {
		return c.lastTick + tickInterval
	}
	return c.nextTick
}

func (c *conn) tick(now int64) error {
	c.lastTick = now
	if err := c.floods.check(c, now); err != nil {
		return err
	}
	var err error
	if c.nextTick, err = c.handler.onTick(now); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.streams) == 0 && c.writerRuns && c.writerWaits { // idle: it gives back the memory for streams
		c.streams, c.control = nil, nil
		c.writerMayEnd = true
		c.wakeWriter()
	}
	return nil
}

// readSource gives the reader a buffer when there is something to read.
type readSource conn

// GetBuffer implements [sock.BufferSource].
func (s *readSource) GetBuffer() []byte {
	switch b := s.in; {
	case b == nil && s.inFull:
		s.in = largeBuffers.Get()
	case b == nil:
		s.in = buffers.Get()
	case s.inFull && len(b.B) < largeBuffers.Size:
		s.in = largeBuffers.Get()
		s.in.W = copy(s.in.B, b.Unread())
		b.Release()
	}
	return s.in.B[s.in.W:]
}

// PutBuffer implements [sock.BufferSource].
func (s *readSource) PutBuffer() {
	if b := s.in; b.R == b.W {
		s.in = nil
		b.Release()
	}
}

// endStreams ends all streams, and lets the writer end after it has told the peer why.
func (c *conn) endStreams(failure *ConnError, err error) {
	c.mu.Lock()
	c.closing, c.failure = true, failure
	switch {
	case failure != nil:
		last := c.highestID
		if c.isClient {
			last = 0 // the server opens no streams
		}
		c.control = appendGoAway(c.control, last, failure.Code, failure.Err.Error())
	case !errors.Is(err, io.EOF):
		c.writeFailed = true
		c.nc.Abort()
	}
	reason := c.lostReason
	if c.abortReason != l7.None {
		reason = c.abortReason
	}
	all := maps.Clone(c.streams)
	c.wakeWriter()
	c.mu.Unlock()
	for id, s := range all {
		c.resetStream(s, id, &l7.Error{Reason: reason, Err: l7.NoEOF(err)}, nil)
	}
}

// linger closes the connection so that the peer can read what was written last: with unread
// data a close would be a reset. It takes a second at most. It reads with pauses, so that a
// peer that floods costs little, and is slowed down by TCP.
func (c *conn) linger() {
	defer c.nc.Close()
	c.nc.Resume()
	if c.nc.CloseWrite() != nil {
		return
	}
	b := largeBuffers.Get()
	defer b.Release()
	by := sock.Nanotime() + int64(time.Second)
	for total := 0; total < 1<<20; {
		n, err := c.nc.Read(b.B, by, nil)
		if err != nil {
			return
		}
		total += n
		<-time.After(10 * time.Millisecond)
	}
}

// ping asks the peer to answer data. c.mu must be held.
func (c *conn) ping(data uint64) {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], data)
	c.control = appendPing(c.control, false, b[:])
	c.wakeWriter()
}

// open gives s its number. The reader of a server calls it, and the writer of a client, in
// [streamOwner.writeHead]. It reports false if the connection accepts no more streams.
func (c *conn) open(s *stream, id uint32) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing || c.isClient && (c.writeFailed || id > c.lastAccepted) {
		return false
	}
	s.id, s.sendWindow = id, c.peer.window
	s.window = window{size: streamWindow, left: streamWindow}
	if c.streams == nil {
		c.streams = map[uint32]*stream{}
	}
	c.streams[id] = s
	c.noteOpened(id)
	c.allowControl(controlPerStream)
	if !c.ticking {
		c.ticking = true
		if c.isClient {
			c.nc.Interrupt()
		}
	}
	return true
}

// noteOpened marks the number as used. c.mu must be held.
func (c *conn) noteOpened(id uint32) {
	if shift := (id - c.highestID) / 2; shift < 64 {
		c.openedIDs <<= shift
	} else {
		c.openedIDs = 0
	}
	c.openedIDs |= 1
	c.highestID = id
}

// wasOpened reports whether there was a stream of this number, as far as that is known. c.mu
// must be held.
func (c *conn) wasOpened(id uint32) bool {
	if id > c.highestID {
		return false
	}
	back := (c.highestID - id) / 2
	return back >= 64 || c.openedIDs>>back&1 == 1
}
