package peering

import (
	"cmp"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/state"
)

// A serviceBatch holds the latest value of each service that a peer has changed. The zero value is empty.
type serviceBatch struct {
	values  map[catalog.Name][]byte // nil means delete
	bytes   int
	invalid error // why one of the services is deleted instead of updated
}

func (b *serviceBatch) put(name catalog.Name, value []byte) {
	if b.values == nil {
		b.values = map[catalog.Name][]byte{}
	}

	b.bytes += len(value) - len(b.values[name])
	b.values[name] = value
}

// checkSize rejects a batch that is larger than the replacement of one full catalog with another.
func (b *serviceBatch) checkSize() error {
	if b.bytes > maxCatalog || len(b.values) > 2*peers.MaxServices {
		return errTooMuch
	}

	return nil
}

// A pongReport is what a pong says about the stream.
type pongReport struct {
	at        time.Time
	roundTrip time.Duration
	trusts    ca.Hash
}

// unstored is what has arrived since the storer last took its work. A field is nil if there is nothing new.
type unstored struct {
	site     *state.Site
	services *serviceBatch
	pong     *pongReport
	// ended is why nothing more will arrive.
	ended error
}

// A backlog passes a stream's updates from its receiver to its storer. It keeps only the latest value of each, so a peer
// whose changes outpace its write budget skips versions instead of falling behind. It is safe for concurrent use.
type backlog struct {
	ready chan struct{}

	mu   sync.Mutex
	next unstored
}

func newBacklog() *backlog { return &backlog{ready: make(chan struct{}, 1)} }

func (b *backlog) edit(change func(*unstored)) {
	b.mu.Lock()
	defer b.mu.Unlock()

	change(&b.next)

	select {
	case b.ready <- struct{}{}:
	default:
	}
}

func (b *backlog) setSite(site *state.Site) { b.edit(func(u *unstored) { u.site = site }) }

func (b *backlog) setPong(pong pongReport) { b.edit(func(u *unstored) { u.pong = &pong }) }

func (b *backlog) close(cause error) { b.edit(func(u *unstored) { u.ended = cause }) }

// addServices adds a committed batch. After an error, no service in the backlog is stored.
func (b *backlog) addServices(committed serviceBatch) (err error) {
	b.edit(func(u *unstored) {
		u.services = cmp.Or(u.services, &serviceBatch{})
		u.services.invalid = cmp.Or(committed.invalid, u.services.invalid)

		for name, value := range committed.values {
			u.services.put(name, value)
		}

		if err = u.services.checkSize(); err != nil {
			u.services = nil
		}
	})

	return err
}

// take blocks until there is something new, or the backlog is closed.
func (b *backlog) take() unstored {
	<-b.ready

	b.mu.Lock()
	defer b.mu.Unlock()

	taken := b.next
	b.next = unstored{}

	return taken
}
