package external

import (
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

// The delays between attempts with a rejected secret. The cap is how long a repair in the store, rather than in the
// secret's file, can go unnoticed.
const (
	minLoginPause = time.Second
	maxLoginPause = 5 * time.Second
)

// LoginBackoff spaces an Endpoint's attempts with a password or token that the store has rejected, however many
// requests need it. A different secret is admitted immediately. The zero value is ready, and safe for concurrent use.
type LoginBackoff struct {
	mu        sync.Mutex
	rejection error // nil unless secret was rejected
	secret    string
	delay     time.Duration
	retryAt   time.Time
}

// Admit returns nil if the caller may send secret to the store. Otherwise, it returns the store's earlier rejection.
func (b *LoginBackoff) Admit(secret string) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.rejection == nil || secret != b.secret {
		return nil
	}

	if time.Now().Before(b.retryAt) {
		return b.rejection
	}

	b.postpone() // before the result is known, so that only one caller retries

	return nil
}

// Reject records that the store has rejected secret with err.
func (b *LoginBackoff) Reject(secret string, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.rejection == nil || secret != b.secret {
		b.secret, b.delay = secret, 0
		b.postpone()
	}

	b.rejection = err
}

// Clear ends the backoff for secret, once its rejection is no longer what makes requests fail.
func (b *LoginBackoff) Clear(secret string) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if secret == b.secret {
		b.rejection = nil
	}
}

func (b *LoginBackoff) postpone() {
	b.delay = retry.Double(b.delay, minLoginPause, maxLoginPause)
	b.retryAt = time.Now().Add(b.delay)
}
