package raftstore

import (
	"log/slog"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// Recode decodes a log entry and encodes what was found.
func Recode(b []byte) ([]byte, error) {
	c, err := decodeCommand(b)
	if err != nil {
		return nil, err
	}
	return c.encode(), nil
}

// Encoded returns one log entry of each kind.
func Encoded(seed command) [][]byte {
	var all [][]byte
	for kind := commandBegin; kind <= commandMark; kind++ {
		seed.Kind = kind
		all = append(all, seed.encode())
	}
	return all
}

// Command lets tests fill a log entry.
type Command = command

// WithRoom returns c for a file system with so many free bytes.
func WithRoom(c Config, free func() uint64) Config {
	c.free = func(string) (uint64, error) { return free(), nil }
	return c
}

// Stall makes the disk of e look as if a write did not end, until the caller calls the
// result.
func Stall(e *Engine) func() { return e.writes.Begin() }

// HoldApply stops e from applying more than one further log entry, until the caller calls the
// result.
func HoldApply(e *Engine) func() {
	e.waiters.mu.Lock()
	return e.waiters.mu.Unlock
}

// NewLogger is what Raft logs to.
func NewLogger(log *slog.Logger) hclog.Logger { return newLogger(log) }

// NewTransport returns a transport as Raft sees it.
func NewTransport(inner raft.Transport) (outer raft.Transport, stop func()) {
	t := newTransport(inner, func() error { return nil })
	cache, _ := raft.NewLogCache(1, raft.NewInmemStore()) // fails only without capacity
	go t.relay(&compactedLog{LogCache: cache})
	return t, func() { _ = t.close() }
}

// CommitRemoval acts as if a member had seen its own removal committed.
func CommitRemoval(e *Engine) { e.removed.Store(true) }
