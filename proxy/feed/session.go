package feed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/proxy/internal/pidfd"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/ratelimit"
)

// session is one connected proxy process. Server.mu guards the fields below conn.
type session struct {
	conn *conn
	// dirty has capacity 1, and signals that there may be something to send.
	dirty chan struct{}

	status  ProxyStatus
	process *process
	roster  *Roster  // as in SetTo
	refusal *refusal // nil unless the process is too old
	// parts are the parts that the process has; next are those that it will have if it accepts the plan that was sent.
	parts, next delta.Parts
	nextOrigin  Origin // of the plan that was sent
	// sent is the Seq of the plan awaiting a response, or 0 if there is none. answered is the Seq of the last plan that got one.
	sent, answered uint64
	// usage receives the response to Shares. It is nil if none is pending.
	usage chan<- []ratelimit.Usage
	// queue holds frames that are ready to be sent: queries, restarts, and the rest of a plan.
	queue   []Frame
	keys    map[spiffe.ID]string
	sockets map[string]uint64 // name to cookie
	// supplied and trimmed are the values of wanted.version at which the process last lacked no key or socket, and had no surplus.
	supplied, trimmed uint64
	// certificatesSent and certificatesServed are hashes, as in Hello.
	certificatesSent, certificatesServed string

	// refused is the Seq of the last answered plan if the process refused it, and otherwise 0.
	refused uint64
	// keysRefused is why the process couldn't read the last keys. Unlike a refused plan, the next plan doesn't fix that.
	keysRefused string
	// heard and answeredPlan are set by any frame and by the response to a plan, until the next check. checked is set after the
	// first check, and probed while a probe awaits its response.
	heard, answeredPlan, checked, probed bool
	saidBye                              bool
}

// enqueue queues a frame ahead of any other pending updates. Server.mu must be held.
func (s *session) enqueue(f Frame) {
	s.queue = append(s.queue, f)
	s.wake()
}

func (s *session) wake() {
	select {
	case s.dirty <- struct{}{}:
	default:
	}
}

// serve runs one session to its end and logs how it ended.
func (s *Server) serve(ctx context.Context, uc net.Conn) {
	c := newConn(uc)
	defer c.close()
	sess, err := s.admit(c)
	if errors.Is(err, errAnswered) {
		return
	}
	if err != nil {
		s.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "rejected a proxy connection to the feed socket", slog.Any("error", err))
		return
	}
	log := s.cfg.Log.With(slog.String("proxy", sess.status.Proxy), slog.String("session", sess.status.Session))
	log.LogAttrs(ctx, slog.LevelInfo, "proxy attached", slog.Int("pid", sess.status.PID), slog.String("version", sess.status.Version))
	if sess.refusal != nil {
		log.LogAttrs(ctx, slog.LevelError, "refusing to configure a proxy that is older than 0.7.0", slog.Int("pid", sess.status.PID))
	}

	g, running := errgroup.WithContext(ctx)
	stop := context.AfterFunc(running, func() { _ = uc.Close() })
	defer stop()
	g.Go(func() error { return s.receive(sess) })
	g.Go(func() error { return s.send(running, sess) })
	err = g.Wait()
	hungUp := ctx.Err() == nil && !errors.Is(err, os.ErrDeadlineExceeded) && !errors.Is(err, ErrFrame)
	defer s.forget(sess, hungUp)
	if errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) {
		err = nil
	}
	if err != nil {
		log.LogAttrs(ctx, slog.LevelWarn, "lost connection to the proxy", slog.Any("error", err))
		return
	}
	log.LogAttrs(ctx, slog.LevelInfo, "proxy detached")
}

// admit authenticates the connecting process and reads its Hello.
func (s *Server) admit(c *conn) (*session, error) {
	peer, err := system.PeerOf(c.uc)
	if err != nil {
		return nil, fmt.Errorf("peer credentials: %w", err)
	}
	uid := peer.UID
	if !s.Admits(uid) {
		return nil, fmt.Errorf("%w: user %d", ErrPeer, uid)
	}
	if err := c.uc.SetReadDeadline(time.Now().Add(helloTimeout)); err != nil {
		return nil, fmt.Errorf("wait for a proxy's hello: %w", err)
	}
	f, files, err := c.read()
	if err != nil {
		return nil, fmt.Errorf("wait for a proxy's hello: %w", err)
	}
	closeFiles(files)
	if f.Process != nil && s.cfg.Identify != nil {
		_ = c.write(Frame{Process: new(s.cfg.Identify(*f.Process))}, nil) // it fails if the proxy has given up
		return nil, errAnswered
	}
	if f.Want != nil && s.cfg.Want != nil {
		_ = c.write(Frame{Wanted: s.answerWant(*f.Want)}, nil) // it fails if the proxy has given up
		return nil, errAnswered
	}
	if f.RoleQuery != nil && s.cfg.Roles != nil {
		_ = c.write(Frame{RoleStatus: new(s.cfg.Roles(*f.RoleQuery))}, nil) // it fails if the proxy has given up
		return nil, errAnswered
	}
	if f.Hold != nil && s.cfg.Hold != nil {
		s.grantLease(c, *f.Hold)
		return nil, errAnswered
	}
	if f.Batch != nil && s.cfg.Take != nil {
		_ = c.write(Frame{Receipt: new(s.cfg.Take(f.Batch))}, nil) // it fails if the proxy has ended
		return nil, errAnswered
	}
	h := f.Hello
	if h == nil || h.Proxy == "" || h.Session == "" {
		return nil, fmt.Errorf("%w: a session must start with a hello that identifies the proxy and the session", ErrFrame)
	}
	if err := c.uc.SetReadDeadline(time.Time{}); err != nil {
		return nil, fmt.Errorf("accept proxy %s: %w", h.Proxy, err)
	}
	sess := &session{
		conn: c, dirty: make(chan struct{}, 1), certificatesSent: h.Certificates, certificatesServed: h.Certificates,
		parts: delta.FromHashes(h.Parts), keys: map[spiffe.ID]string{}, sockets: map[string]uint64{},
		refusal: refusalFor(h),
		status: ProxyStatus{
			Proxy: cmp.Or(s.cfg.Proxy, h.Proxy), Session: h.Session, PID: h.PID, UID: uid, Version: h.Version, FeatureLevel: h.FeatureLevel,
			State: h.State, Since: time.Now(), Applied: h.Applied,
		},
	}
	for text, hash := range h.Keys {
		if id, err := spiffe.Parse(text); err == nil {
			sess.keys[id] = hash
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.sessions) >= maxSessions {
		return nil, fmt.Errorf("%w: %d proxies are already connected", ErrPeer, maxSessions)
	}
	s.sessions[sess] = struct{}{}
	if sess.refusal != nil {
		sess.refusal.noteExpiries(sess.keys, s.want(sess.status.Proxy).keys)
	}
	handle, err := pidfd.OfPeer(c.uc, h.PID)
	s.track(sess, h, handle, err)
	s.sendOpenQueries(sess)
	sess.wake()
	s.announce()
	return sess, nil
}

func (s *Server) forget(sess *session, hungUp bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.sessions, sess)
	if hungUp && !sess.saidBye && sess.process.session == sess && s.cfg.HungUp != nil {
		s.cfg.HungUp(sess.status)
	}
	s.disconnect(sess, hungUp)
	s.lostQueries(sess)
	s.lostRestart(sess)
	s.announce()
}

// receive reads what the proxy reports, until the session ends. It returns io.EOF after a Bye.
func (s *Server) receive(sess *session) error {
	for {
		f, files, err := sess.conn.read()
		if err != nil {
			return err
		}
		s.heardFrom(sess, f)
		switch {
		case f.Applied != nil:
			s.applied(sess, f.Applied)
		case f.Certificates != nil:
			s.certificatesServed(sess, f.Certificates)
		case f.Sockets != nil:
			s.offered(sess, f.Sockets, files)
		case f.State != nil:
			s.reported(sess, f.State)
		case f.Answer != nil:
			s.answered(sess, f.Answer)
		case f.Shares != nil:
			s.shared(sess, f.Shares)
		case f.Restarted != nil:
			s.restarted(sess, f.Restarted)
		case f.PushBack != nil:
			if s.cfg.PushBack != nil {
				s.cfg.PushBack(f.PushBack.Listener, f.PushBack.Dialed)
			}
		case f.Bye != nil:
			return io.EOF
		default:
			return fmt.Errorf("%w: unexpected frame type from a proxy", ErrFrame)
		}
	}
}

// heardFrom records that a process is responsive.
func (s *Server) heardFrom(sess *session, f Frame) {
	s.mu.Lock()
	defer s.mu.Unlock()

	sess.heard, sess.probed = true, false
	sess.saidBye = f.Bye != nil
}

// reported notes a state that the process has chosen itself.
func (s *Server) reported(sess *session, state *SetTo) {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := &sess.status
	if st.State != state.To {
		s.cfg.Log.Info("proxy state changed", slog.String("proxy", st.Proxy), slog.String("session", st.Session), slog.Int("pid", st.PID),
			slog.String("state", string(state.To)), slog.Int("open", state.Open))
		s.processesChanged()
	}
	if st.State == Active && state.DeadlineCause == DeadlineStop {
		s.stopped = true
	}
	st.State, st.Until = state.To, state.Until
	st.Outlook = state.Outlook
	sess.roster = state.Roster
	for _, loss := range state.Lost {
		if s.cfg.Lost != nil {
			s.cfg.Lost(loss)
		}
	}
	if state.To == Draining {
		st.Open = state.Open
	}
	s.announce()
}

func (s *Server) applied(sess *session, a *Applied) {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := &sess.status
	st.Applied, st.Open, st.Leaving = a.Position, a.Open, a.Leaving
	st.Problems = a.Problems
	if st.State == Active && !a.Position.IsZero() {
		s.stopped = false
	}
	st.Closed += a.Closed
	if a.Seq != 0 && a.Seq == sess.sent {
		sess.answered, sess.answeredPlan, sess.refused = a.Seq, true, 0
		if a.Refused != "" {
			sess.refused = a.Seq
		}
		if a.Refused == "" && sess.accepted(a, s.cfg.Log) {
			sess.answered = 0
		}
		sess.sent, sess.next = 0, delta.Parts{}
		sess.wake()
	}
	if a.Refused != "" {
		st.Refused, st.RefusedPosition = a.Refused, a.RefusedPosition
	}
	if a.Refused != "" && a.Seq == 0 && a.RefusedPosition.IsZero() {
		sess.keysRefused = a.Refused
	}
	s.announce()
}

// offered keeps sockets that the proxy has opened itself, so that they outlive it.
func (s *Server) offered(sess *session, o *Sockets, files []*os.File) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.want(sess.status.Proxy)
	w.socketNames = nil
	w.version++
	for i, name := range o.Names {
		cookie, err := listen.Cookie(files[i])
		if _, passed := w.passed[name]; err != nil || passed || len(w.offered) >= maxOffered {
			_ = files[i].Close()
			continue
		}
		if held, ok := w.offered[name]; ok {
			_ = held.file.Close()
		}
		w.offered[name] = heldSocket{file: files[i], cookie: cookie}
		sess.sockets[name] = cookie
	}
	for _, name := range o.Close {
		if held, ok := w.offered[name]; ok {
			_ = held.file.Close()
			delete(w.offered, name)
		}
		delete(sess.sockets, name)
	}
	sess.wake()
	s.announce()
}

// maxOffered bounds the sockets that are kept for one proxy.
const maxOffered = 4096

// send sends everything that the process lacks, until ctx ends or a write fails.
func (s *Server) send(ctx context.Context, sess *session) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-sess.dirty:
		}
		for {
			f, files, err := s.nextFrame(sess)
			if err != nil {
				return err
			}
			if f == (Frame{}) {
				break
			}
			err = sess.conn.write(f, files)
			closeFiles(files)
			if errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) {
				return nil // the process has closed its end, but receive must still read its last frames
			}
			if err != nil {
				return err
			}
		}
	}
}

// nextFrame returns the next frame for the process, and its descriptors, which the caller owns. It returns the zero Frame if the process is
// up to date or has to respond first. The order matters: keys and sockets arrive before the plan that uses them, and are removed only
// after the process has accepted a plan without them.
func (s *Server) nextFrame(sess *session) (Frame, []*os.File, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(sess.queue) > 0 {
		f := sess.queue[0]
		sess.queue = sess.queue[1:]
		return f, nil, nil
	}
	w := s.want(sess.status.Proxy)
	if sess.refusal != nil { // after a restart, it needs the sockets to serve its cached plan
		return w.missingSockets(sess)
	}
	if put := w.missingKeys(sess); len(put) > 0 {
		sess.keysRefused = ""
		return Frame{Keys: &Keys{Put: put}}, nil, nil
	}
	if frames := w.missingCertificates(sess); len(frames) > 0 {
		sess.queue = frames[1:]
		return frames[0], nil, nil
	}
	if f, files, err := w.missingSockets(sess); err != nil || f.Sockets != nil {
		return f, files, err
	}
	sess.supplied = w.version
	if w.planSeq == 0 || sess.sent != 0 {
		return Frame{}, nil, nil
	}
	if w.planSeq != sess.answered {
		return w.startPlan(sess), nil, nil
	}
	if sess.status.Refused != "" {
		return Frame{}, nil, nil // the plan in force still uses what surplus would drop
	}
	return w.surplus(sess), nil, nil
}

// startPlan makes the frames of the newest plan, returns the first, and queues the others.
func (w *wanted) startPlan(sess *session) Frame {
	put, drop := sess.parts.Diff(w.parts)
	sess.sent, sess.nextOrigin = w.planSeq, w.origin
	sess.next = w.parts
	var frames []Frame
	size := 0
	plan := &Plan{Seq: w.planSeq, Position: w.position, Drop: drop, Sum: true, Whole: sess.status.Mismatch != ""}

	compact := !plan.Whole
	if _, ok := sess.parts.Advances(w.parts); ok && compact {
		plan.Advance = true
		put = slices.DeleteFunc(put, func(p proxy.Part) bool { return p.Kind == proxy.PartPlan })
	}

	for _, p := range put {
		if n := len(p.JSON); size > 0 && size+n > maxPayload {
			plan.More = true
			frames = append(frames, Frame{Plan: plan})
			plan, size = &Plan{Seq: w.planSeq, Position: w.position}, 0
		}
		plan.Put = append(plan.Put, p)
		size += len(p.JSON)
	}
	frames = append(frames, Frame{Plan: plan})

	if compact {
		for _, f := range frames {
			f.Plan.Put, f.Plan.Groups = delta.Pack(f.Plan.Put)
		}
	}

	sess.queue = frames[1:]
	return frames[0]
}

func (w *wanted) missingKeys(sess *session) []Key {
	if sess.supplied == w.version {
		return nil
	}
	var put []Key
	size := 0
	for id, held := range w.keys {
		if sess.keys[id] == held.hash {
			continue
		}
		for _, der := range held.key.certificates() {
			size += len(der)
		}
		if size > maxPayload && len(put) > 0 {
			break
		}
		sess.keys[id] = held.hash
		put = append(put, held.key)
	}
	return put
}

// missingSockets returns a frame with sockets that the process lacks, or the zero Frame.
func (w *wanted) missingSockets(sess *session) (Frame, []*os.File, error) {
	if sess.supplied == w.version {
		return Frame{}, nil, nil
	}
	var missing []string

	for name, held := range w.passed {
		if sess.sockets[name] != held.cookie {
			missing = append(missing, name)
		}
	}

	if len(missing) == 0 {
		return Frame{}, nil, nil
	}

	slices.Sort(missing)
	missing = missing[:min(len(missing), maxDescriptors)]

	var files []*os.File

	for _, name := range missing {
		held := w.passed[name]
		dup, err := listen.Duplicate(held.file)
		if err != nil {
			closeFiles(files)
			return Frame{}, nil, err
		}
		sess.sockets[name] = held.cookie
		files = append(files, dup)
	}
	return Frame{Sockets: &Sockets{Names: missing}}, files, nil
}

// surplus returns a frame that removes keys or sockets that the current plan doesn't need, or the zero Frame.
func (w *wanted) surplus(sess *session) Frame {
	if sess.trimmed == w.version {
		return Frame{}
	}
	var ids []spiffe.ID
	for id := range sess.keys {
		if _, ok := w.keys[id]; !ok && w.keysSet {
			ids = append(ids, id)
			delete(sess.keys, id)
		}
	}
	if len(ids) > 0 {
		return Frame{Keys: &Keys{Drop: ids}}
	}
	var names []string
	for name := range sess.sockets {
		_, passed := w.passed[name]
		_, offered := w.offered[name]
		if !passed && !offered {
			names = append(names, name)
			delete(sess.sockets, name)
		}
	}
	if len(names) > 0 {
		slices.Sort(names)
		return Frame{Sockets: &Sockets{Close: names}}
	}

	sess.trimmed = w.version

	return Frame{}
}
