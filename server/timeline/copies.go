package timeline

import (
	"bytes"
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/journal"
)

const (
	// Want identifies timeline messages among the requests from other servers.
	Want = "events"
	// rewriteAfter is the number of events appended to the file before it is rewritten.
	rewriteAfter = 5 * slack
)

// Peer delivers a message to another server's Receive method.
type Peer = journal.Peer

// Receive records the events that another server sends, and returns this process's session ID.
func (t *Timeline) Receive(raw []byte) ([]byte, error) { return t.journal.Receive(raw) }

// Run reads the file, and copies events to it and to the other servers, which peers returns by
// name. It returns nil when ctx ends.
func (t *Timeline) Run(ctx context.Context, peers func() map[string]Peer) error {
	t.journal.Load(ctx)
	t.journal.Run(ctx, peers)

	return nil
}

// merge implements journal.Config.Merge.
func (t *Timeline) merge(text []byte) error {
	if t.has(text) {
		return nil
	}

	var e client.TimelineEvent
	if err := json.Unmarshal(text, &e); err != nil {
		return fmt.Errorf("decode an event: %w", err)
	}
	if e.ID == "" {
		return errors.New("an event has no ID")
	}

	t.record(e, text)

	return nil
}

// has reports whether an identical event is already known. Most are, because every server forwards everything that it learns.
func (t *Timeline) has(text []byte) bool {
	id, _, _ := bytes.Cut(bytes.TrimPrefix(text, []byte(`{"id":"`)), []byte(`"`))
	t.mu.Lock()
	defer t.mu.Unlock()
	known := t.byID[string(id)]
	return known != nil && bytes.Equal(known.text, text)
}

// encodedAfter implements journal.Config.After.
func (t *Timeline) encodedAfter(seq uint64) []journal.Entry {
	entries := t.after(seq)

	encoded := make([]journal.Entry, len(entries))
	for i, e := range entries {
		encoded[i] = journal.Entry{Seq: e.seq, JSON: e.text}
	}

	return encoded
}
