package feed

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/internal/pidfd"
)

// processesFile lists the proxy processes that a restarted agent must wait for.
const processesFile = "proxy-processes"

// A Store keeps files across agent restarts. Read wraps fs.ErrNotExist for a missing file.
type Store interface {
	Read(name string) ([]byte, error)
	Write(name string, data []byte) error
}

// process is a mesh-proxy process that may have connections. Unlike a session, it lasts until the process exits. Server.mu guards it.
type process struct {
	// session is nil while the process is disconnected, and lastStatus is then its status.
	session    *session
	lastStatus ProxyStatus
	// handle is nil if the process can't be watched or signaled, and handleErr is then the reason.
	handle    *pidfd.Process
	handleErr error
	// hungUp is set if the process closed its last session itself.
	hungUp bool
	// replaced is set once the process was seen draining next to an active one.
	replaced bool

	// closeBy is when its connections must be closed, or zero.
	closeBy     time.Time
	closeReason string

	// These count consecutive checks rather than time, so that a stalled agent or a suspended machine blames no process.
	silentChecks, failingChecks, overdueChecks int
	// killed is set once SIGKILL was attempted, and killErr is why that failed.
	killed  bool
	killErr error
}

func (p *process) status() *ProxyStatus {
	if p.session != nil {
		return &p.session.status
	}

	return &p.lastStatus
}

// track links a new session to its process, and takes ownership of handle. Server.mu is held, here and below.
func (s *Server) track(sess *session, hello *Hello, handle *pidfd.Process, handleErr error) {
	p := s.processes[hello.Session]
	if p == nil {
		p = &process{}
		s.processes[hello.Session] = p
	}

	if p.handle != nil {
		p.handle.Close()
	}

	p.session, p.handle, p.handleErr = sess, handle, handleErr
	sess.process = p

	for _, other := range s.processes {
		unwatched := other.session == nil && other.handle == nil && other.lastStatus.Proxy == sess.status.Proxy
		restarted := hello.First && hello.State == Active || hello.PID == other.lastStatus.PID
		if unwatched && restarted { // no process outlives a full restart
			s.untrack(other)
		}
	}

	p.sendClose()
	s.processesChanged()
}

// disconnect records that a session has ended. A process that said goodbye has no connections left.
func (s *Server) disconnect(sess *session, hungUp bool) {
	p := sess.process
	if p.session != sess {
		return // it has already reconnected
	}

	p.session, p.lastStatus, p.hungUp = nil, sess.status, hungUp

	exited := p.handle != nil && p.handle.Exited()
	if sess.saidBye || exited || p.handle == nil && sess.status.State != Draining {
		s.untrack(p)
	}
}

func (s *Server) untrack(p *process) {
	if p.handle != nil {
		p.handle.Close()
		p.handle = nil
	}

	delete(s.processes, p.status().Session)
	s.processesChanged()
	s.announce()
}

// isOld reports whether a process no longer accepts connections. A disconnected process may have been replaced without reporting it.
func (s *Server) isOld(p *process) bool {
	status := p.status()

	return status.State == Draining || p.session == nil && s.active(status.Proxy) != nil
}

// disconnectedStatus returns the status of the old processes that are running, but have no session.
func (s *Server) disconnectedStatus() []ProxyStatus {
	var all []ProxyStatus

	for _, p := range s.processes {
		if p.session == nil && s.isOld(p) {
			status := p.lastStatus
			status.State, status.Disconnected, status.Unresponsive = Draining, true, true
			status.Wanted, status.Origin = s.want(status.Proxy).position, Origin{}
			status.Problems = nil
			all = append(all, status)
		}
	}

	return all
}

// HasDisconnected reports whether a process of a proxy may be running without a session. Status only lists such a process if it is old.
func (s *Server) HasDisconnected(proxyID string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, p := range s.processes {
		if p.session == nil && p.lastStatus.Proxy == proxyID {
			return true
		}
	}

	return false
}

// PIDs returns the IDs of all mesh-proxy processes that may be running, including those that haven't reconnected yet.
func (s *Server) PIDs() (pids []int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, p := range s.processes {
		pids = append(pids, p.status().PID)
	}

	return pids
}

func (s *Server) processesChanged() {
	select {
	case s.unsaved <- struct{}{}:
	default:
	}
}

// savedProcesses is the content of processesFile.
type savedProcesses struct {
	Boot      string         `json:"boot"`
	Processes []savedProcess `json:"processes"`
}

type savedProcess struct {
	ID          pidfd.ID    `json:"id,omitzero"`
	Status      ProxyStatus `json:"status"`
	CloseBy     time.Time   `json:"close_by,omitzero"`
	CloseReason string      `json:"close_reason,omitempty"`
}

// saveProcesses keeps processesFile up to date until ctx is done.
func (s *Server) saveProcesses(ctx context.Context, saved []byte) {
	for ctx.Err() == nil {
		select {
		case <-s.unsaved:
		case <-ctx.Done():
		}

		list := s.processesToSave()
		if saved == nil && len(list.Processes) == 0 {
			continue
		}

		data, err := json.Marshal(list)
		if err == nil && !slices.Equal(data, saved) {
			err = s.cfg.Store.Write(processesFile, data)
		}

		if err != nil {
			s.cfg.Log.LogAttrs(ctx, slog.LevelError, "cannot save the list of proxy processes", slog.Any("error", err))
			continue
		}

		saved = data
	}
}

func (s *Server) processesToSave() savedProcesses {
	list := savedProcesses{Boot: pidfd.BootID()}

	s.mu.Lock()
	defer s.mu.Unlock()

	for _, p := range s.processes {
		status := p.status()
		saved := savedProcess{CloseBy: p.closeBy, CloseReason: p.closeReason, Status: ProxyStatus{
			Proxy: status.Proxy, Session: status.Session, PID: status.PID, UID: status.UID, Version: status.Version,
			FeatureLevel: status.FeatureLevel, State: status.State, Since: status.Since,
		}}

		if p.handle != nil {
			saved.ID = p.handle.ID()
		}

		// Without an ID, the next agent can't see the process exit. So only wait for one that a hot restart has left behind.
		p.replaced = p.replaced || status.State == Draining && s.active(status.Proxy) != nil
		if saved.ID.PID != 0 || p.replaced {
			list.Processes = append(list.Processes, saved)
		}
	}

	slices.SortFunc(list.Processes, func(a, b savedProcess) int { return a.Status.Since.Compare(b.Status.Since) })

	return list
}

// loadProcesses restores the previous agent's processes that may still be running, and returns the content of processesFile.
func (s *Server) loadProcesses(ctx context.Context) []byte {
	var list savedProcesses

	data, err := s.cfg.Store.Read(processesFile)
	if err == nil {
		err = json.Unmarshal(data, &list)
	}

	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.cfg.Log.LogAttrs(ctx, slog.LevelError, "cannot load the list of proxy processes", slog.Any("error", err))
	}

	if err != nil || list.Boot != pidfd.BootID() {
		return data
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	for _, saved := range list.Processes {
		if s.processes[saved.Status.Session] != nil {
			continue
		}

		p := &process{lastStatus: saved.Status, closeBy: saved.CloseBy, closeReason: saved.CloseReason, replaced: saved.Status.State == Draining}
		p.lastStatus.Proxy = cmp.Or(s.cfg.Proxy, p.lastStatus.Proxy)

		p.handle, p.handleErr = pidfd.Open(saved.ID)
		if p.handle != nil || p.replaced && !errors.Is(p.handleErr, pidfd.ErrExited) {
			s.processes[saved.Status.Session] = p
		}
	}

	s.announce()

	return data
}
