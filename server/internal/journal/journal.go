// Package journal keeps a set of records in a local file, and replicates it to the other servers without consensus. Every server
// forwards everything that it learns, so merging records must be idempotent and must not depend on their order.
package journal

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxMessage is the maximum number of records in a message.
	maxMessage = 2000
	// pause is the minimum delay between rounds, so that a burst of records is sent together.
	pause = 50 * time.Millisecond
	// interval is how often to retry servers that didn't respond or may have restarted.
	interval = 2 * time.Second
	// flushTimeout is how long a stopping server tries to send its last records.
	flushTimeout = 500 * time.Millisecond
)

// An Entry is the current version of a record.
type Entry struct {
	// Seq is the sequence number at which this process learned of the version. The first is 1.
	Seq uint64
	// JSON is the encoded record, on one line.
	JSON []byte
}

// Config connects a Journal to the owner of the records. Both functions must be safe for concurrent use.
type Config struct {
	// Want names the journal in its messages, errors and log entries.
	Want string
	// Path is the journal's file. RewriteAfter is the number of records that are appended to it before it is compacted.
	Path         string
	RewriteAfter int
	// After returns the entries with a higher sequence number, in ascending order.
	After func(seq uint64) []Entry
	// Merge adds a record from the file or from another server. It may retain text.
	Merge func(text []byte) error
	Log   *slog.Logger
}

// Peer delivers a message to another server's Receive method and calls reply with the result.
type Peer = func(ctx context.Context, message []byte, reply func([]byte) error) error

// A Journal persists and replicates one set of records. It is safe for concurrent use.
type Journal struct {
	config  Config
	session string
	wake    chan struct{}
	used    atomic.Bool // whether there has ever been a record to send
}

// New returns a Journal. Call Load, and then Run.
func New(config Config) *Journal {
	return &Journal{config: config, session: rand.Text(), wake: make(chan struct{}, 1)}
}

// Changed reports that the owner has a new entry. It does not block.
func (j *Journal) Changed() {
	j.used.Store(true)

	select {
	case j.wake <- struct{}{}:
	default:
	}
}

// message encodes entries for Receive. The list is called "events" in every journal, because the timeline's format is released.
func (j *Journal) message(entries []Entry) []byte {
	texts := make([][]byte, len(entries))
	for i, e := range entries {
		texts[i] = e.JSON
	}

	return slices.Concat([]byte(`{"want":"`+j.config.Want+`","events":[`), bytes.Join(texts, []byte(",")), []byte("]}"))
}

// Export returns all records as one message for Receive. It is meant for small journals.
func (j *Journal) Export() []byte { return j.message(j.config.After(0)) }

// Receive merges the records that another server sends, and returns this process's session ID.
func (j *Journal) Receive(raw []byte) ([]byte, error) {
	var m struct {
		Records []jsontext.Value `json:"events"`
	}
	if err := json.Unmarshal(raw, &m); err != nil {
		return nil, fmt.Errorf("read %s from another server: %w", j.config.Want, err)
	}

	for _, text := range m.Records {
		// In valid JSON, a newline can only be whitespace. In the file, it would split the record.
		if bytes.IndexByte(text, '\n') >= 0 {
			text = bytes.ReplaceAll(text, []byte("\n"), nil)
		}

		if err := j.config.Merge(text); err != nil {
			return nil, fmt.Errorf("read %s from another server: %w", j.config.Want, err)
		}
	}

	return []byte(j.session), nil
}

// Run copies records to the file and to the other servers, which peers returns by name, until ctx is done.
func (j *Journal) Run(ctx context.Context, peers func() map[string]Peer) {
	var group sync.WaitGroup
	file, followers := &file{}, map[string]*follower{}

	for ctx.Err() == nil {
		before := followers
		followers = map[string]*follower{}
		for name, peer := range peers() {
			f := cmp.Or(before[name], &follower{})
			if followers[name] = f; f.busy.TryLock() { // a hung server doesn't delay the others
				group.Go(func() {
					defer f.busy.Unlock()
					j.send(ctx, f, peer)
				})
			}
		}

		j.save(ctx, file)
		j.awaitRound(ctx)
	}

	j.save(ctx, file)
	group.Wait()

	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), flushTimeout)
	defer cancel()

	for name, peer := range peers() {
		group.Go(func() { j.send(last, cmp.Or(followers[name], &follower{}), peer) })
	}
	group.Wait()
}

func (j *Journal) awaitRound(ctx context.Context) {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}

	select {
	case <-j.wake:
	case <-time.After(interval):
	case <-ctx.Done():
	}
}

// follower tracks replication to another server.
type follower struct {
	busy    sync.Mutex
	session string
	sent    uint64
	up      bool
}

func (j *Journal) send(ctx context.Context, f *follower, peer Peer) {
	ctx, cancel := context.WithTimeout(ctx, 2*interval)
	defer cancel()

	for more := j.used.Load(); more; {
		var next []Entry
		if f.up { // a server that is down gets only an empty message
			next = j.config.After(f.sent)
			next = next[:min(len(next), maxMessage)]
		}
		more = !f.up || len(next) == maxMessage

		session := ""
		f.up = peer(ctx, j.message(next), func(reply []byte) error { session = string(reply); return nil }) == nil

		switch {
		case !f.up:
			return
		case session != f.session: // it restarted, and may have lost records
			f.session, f.sent, more = session, 0, true
		case len(next) > 0:
			f.sent = next[len(next)-1].Seq
		}
	}
}
