package capture

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

const (
	// standbySuffix turns a table's name into the name of its standby table. The trailing space is deliberate. The kernel
	// rejects any transaction that writes to another process's table, which a ruleset saved with "nft list ruleset" would
	// do. But nft drops the space when it parses that file, so it creates a separate table, which disappears when nft exits.
	standbySuffix = "_standby "

	// standbyPatience is how long an outdated standby table waits for other processes to stop changing the ruleset.
	standbyPatience = 2 * time.Second
	// maxStandbyBackoff is the longest wait between attempts on a host that doesn't support standby tables.
	maxStandbyBackoff = 5 * time.Minute
	// standbyReleaseTimeout is several times the RestartSec of the agent's unit.
	standbyReleaseTimeout = 5 * time.Second

	stoppedAgentGap = "while the agent is stopped, a firewall reload that flushes the ruleset opens protected ports " +
		"and can reset captured connections"
)

var (
	errRulesetChanged = errors.New("other processes keep changing the nftables ruleset")
	errQuotedName     = errors.New("this version of nft could not load a saved ruleset that includes a standby table")
)

// Handover keeps the host's standby table loaded while the agent restarts. The zero value keeps nothing.
type Handover struct {
	// Keep passes a socket to the service manager, which hands it to the next process.
	Keep   func(syscall.Conn) error
	socket *os.File
}

// Adopt takes the socket that owns the standby table from the previous process's files, and returns the other files.
func (h *Handover) Adopt(files []*os.File) (others []*os.File) {
	for _, file := range files {
		if h.socket == nil && isNetfilterSocket(file) {
			h.socket = file
		} else {
			others = append(others, file)
		}
	}

	return others
}

// standby is a copy of a table that belongs to a netlink socket. "flush ruleset" skips it, so it keeps enforcing the
// rules until the original is repaired. The kernel deletes it when the socket closes, which leaves the original in force.
type standby struct {
	Handover
	source string // the name of the original, in the inet family
	stored bool   // whether the service manager also holds the socket

	host        bool
	nftHasOwner bool // whether every installed nft is known to support the owner flag
	nameChecked bool // whether it is known to list the name without quotes

	outdatedSince time.Time // zero if the copy is up to date
	nextAttempt   time.Time
	backoff       time.Duration

	err     error // why there is no complete copy
	natOnly bool  // whether the table keeps connections open despite err
}

func (s *standby) name() string { return s.source + standbySuffix }

func (s *standby) outdated() bool { return !s.outdatedSince.IsZero() }

// due reports whether sync would try to update the copy now.
func (s *standby) due() bool {
	return s.outdated() && !time.Now().Before(s.nextAttempt) && !errors.Is(s.err, errQuotedName)
}

// nftAllowsTable reports whether the installed nft is known to handle the table. It doesn't matter to containers, which have their own.
func (s *standby) nftAllowsTable() bool { return !s.host || s.nftHasOwner }

// invalidate records that the original has new rules.
func (s *standby) invalidate() {
	if !s.outdated() {
		s.outdatedSince = time.Now()
	}
}

// sync updates an outdated copy in the calling thread's network. verified is the generation of the ruleset at which the
// original was known to be correct, or 0.
func (s *standby) sync(ctx context.Context, verified uint32) {
	if !s.due() {
		return
	}

	err := s.update(ctx, verified)

	switch {
	case err == nil:
		s.outdatedSince, s.backoff = time.Time{}, 0
		s.err, s.natOnly = nil, false
	case ctx.Err() != nil:
		// The next agent takes over the table as it is.
	case errors.Is(err, errRulesetChanged):
		s.copyUnverified()
	case IsTransient(err) && s.nftAllowsTable() && time.Since(s.outdatedSince) < standbyPatience:
		s.err = err // keep the previous copy for now, and try again at the next check
	default:
		s.fallBack(err)
	}

	if s.host && !s.nameChecked && hasTable(s.name()) {
		// An nft that quotes the name preserves the space in standbySuffix. If the listing fails, keep the protection.
		tables, err := nft(ctx, "list tables inet\n")
		if strings.Contains(tables, s.name()+`"`) {
			s.err, s.natOnly = errors.Join(errQuotedName, s.deleteTable()), false
			return
		}

		s.nameChecked = err == nil
	}

	s.store()
}

// store passes the socket to the service manager, once.
func (s *standby) store() {
	if s.socket != nil && s.Keep != nil && !s.stored {
		s.stored = s.Keep(s.socket) == nil
	}
}

func (s *standby) update(ctx context.Context, verified uint32) (err error) {
	if !s.nftAllowsTable() {
		err := probeOwnerFlag(ctx)

		// The previous process's table shows that the probe has passed before.
		passedBefore := IsTransient(err) && s.socket != nil && hasTable(s.name())
		if err != nil && !passedBefore {
			return err
		}

		s.nftHasOwner = err == nil
	}

	if s.socket == nil {
		if s.socket, err = openNetfilterSocket(); err != nil {
			return err
		}
	}

	return copyToStandby(s.socket, s.source, verified)
}

// copyUnverified keeps constant changes by other processes from leaving old rules in force. The copy still counts as outdated.
func (s *standby) copyUnverified() {
	if time.Since(s.outdatedSince) < standbyPatience {
		return
	}

	current, err := generation()
	if err == nil {
		err = copyToStandby(s.socket, s.source, current)
	}

	if err != nil && !errors.Is(err, errRulesetChanged) {
		s.fallBack(err)
		return
	}

	s.err, s.natOnly = err, false
}

// fallBack replaces a copy that can't be updated with a table that only keeps connections open, or else removes it.
func (s *standby) fallBack(cause error) {
	s.err = cause
	s.backoff = min(max(2*s.backoff, retryInterval), maxStandbyBackoff)
	s.nextAttempt = time.Now().Add(s.backoff)

	s.natOnly = s.socket != nil && s.nftAllowsTable() && holdNAT(s.socket, s.name()) == nil
	if !s.natOnly {
		s.err = errors.Join(cause, s.deleteTable())
	}
}

// release deletes the copy and forgets its state. It works from any network.
func (s *standby) release() error {
	s.outdatedSince, s.nextAttempt = time.Time{}, time.Time{}
	s.err, s.natOnly = nil, false

	return s.deleteTable()
}

func (s *standby) deleteTable() error {
	if s.socket == nil {
		return nil
	}

	err := deleteTable(s.socket, s.name())
	if s.stored {
		return err // reuse the socket, because each new one would take another slot in the service manager's store
	}

	_ = s.socket.Close() // this deletes the table even if the request failed
	s.socket = nil

	return nil
}

// gap describes the harm that a firewall reload can do in a network. Call it only if err is set.
func (s *standby) gap(where string) string {
	harm := "can reset captured connections, and briefly opens protected ports"
	if s.natOnly {
		harm = "briefly opens protected ports, and lets new calls bypass the mesh"
	}

	return fmt.Sprintf("a firewall reload that flushes the ruleset of %s %s: %v", where, harm, s.err)
}

// awaitStandbyRelease waits until the host has no standby table. After the agent crashes, systemd holds the table's socket
// until it starts the next agent.
func awaitStandbyRelease(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, standbyReleaseTimeout)
	defer cancel()

	for hasTable(tableName + standbySuffix) {
		if !retry.Sleep(ctx, hostInterval) {
			return errors.New("the standby copy of the capture rules is still in force because an agent or its systemd unit owns it: stop the agent")
		}
	}

	return nil
}

// StoppedAgentGap describes what a firewall reload does to this host while its agent is stopped, or returns "" if capture is
// off. It needs no privileges.
func StoppedAgentGap() string {
	if !hasRoutingRules() {
		return ""
	}

	return stoppedAgentGap
}
