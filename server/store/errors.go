package store

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"unicode/utf8"
)

// Errors returned by engines. They are wrapped, so test for them with errors.Is.
var (
	// ErrConflict means that a check failed. The error is a *ConflictError.
	ErrConflict = errors.New("conflict")
	// ErrTooLarge means that a transaction exceeds MaxKeys or MaxBytes.
	ErrTooLarge = errors.New("transaction too large")
	// ErrInvalid means that no engine can apply a transaction.
	ErrInvalid = errors.New("invalid transaction")
	// ErrUnknownOutcome means that a write may have been applied, or may still be.
	ErrUnknownOutcome = errors.New("outcome unknown")
	// ErrNoLeader means that no leader with a quorum is currently reachable.
	ErrNoLeader = errors.New("no leader")
	// ErrNotLeader means that a leader-only transaction came from a process that is not the leader.
	ErrNotLeader = errors.New("this server is not the leader")
	// ErrLeading means that another call to Lead is in progress.
	ErrLeading = errors.New("already campaigning")
	// ErrStageLost means that a stage was discarded, activated or replaced by a newer one.
	ErrStageLost = errors.New("the staged generation was lost")
	// ErrClosed means that the engine is closed.
	ErrClosed = errors.New("store closed")
	// ErrDiskFull means that a write was not applied because the leader's disk is full. Reads still work, and writes resume once there is
	// space.
	ErrDiskFull = errors.New("disk full")
	// ErrExternal accompanies ErrNoLeader when the cause is an external store rather than the servers.
	ErrExternal = errors.New("the external store is not available")
	// ErrUnusable means that an external store responds, but can't be used until an operator intervenes: it rejects the credentials, its
	// limits are too low, or it has lost the state.
	ErrUnusable = errors.New("unusable")
	// ErrCorrupt means that stored or dumped data is damaged.
	ErrCorrupt = errors.New("corrupt data")
)

// Size limits of a transaction, in addition to MaxKeys. Consul allows half a megabyte of base64 in a request.
const (
	MaxBytes = 256 << 10 // keys and values of a Txn together
	MaxKey   = 512       // bytes of a key
)

// ConflictError reports which check of a transaction failed.
type ConflictError struct {
	// Key is the key of the first check that failed. It is empty if the mismatch was in the generation or, in Stage.Activate, the position.
	Key string
	// Want is the checked revision, Have the one found (0: does not exist).
	Want, Have uint64
	// Position is where the check failed. Wait to reach it before retrying, so that the conflicting write is visible.
	Position Position
}

// Error describes the key or position that had changed.
func (e *ConflictError) Error() string {
	if e.Key == "" {
		return fmt.Sprintf("conflict: the store is at generation %s revision %d", e.Position.Generation, e.Position.Revision)
	}
	return fmt.Sprintf("conflict: key %q is at revision %d, expected %d (0: does not exist)", e.Key, e.Have, e.Want)
}

// Is makes a ConflictError an ErrConflict.
func (e *ConflictError) Is(target error) bool { return target == ErrConflict }

// Validate returns nil if every engine accepts t. It returns ErrTooLarge if t checks or
// writes more than MaxKeys keys, or has more than MaxBytes of keys and values, where a
// key that is both checked and written counts twice; and ErrInvalid if a key is not
// valid, or is checked or written twice. Engines call it themselves.
func (t Txn) Validate() error {
	if max(len(t.Checks), len(t.Ops)) > MaxKeys {
		return fmt.Errorf("%w: %d checks and %d operations, the limit is %d keys", ErrTooLarge, len(t.Checks), len(t.Ops), MaxKeys)
	}
	size := 0
	checked := make(map[string]struct{}, len(t.Checks))
	for _, c := range t.Checks {
		if err := claimKey(checked, c.Key); err != nil {
			return err
		}
		size += len(c.Key)
	}
	written := make(map[string]struct{}, len(t.Ops))
	keys := len(t.Checks)
	for _, op := range t.Ops {
		if err := claimKey(written, op.Key); err != nil {
			return err
		}
		if _, both := checked[op.Key]; !both {
			keys++
		}
		size += len(op.Key)
		if !op.Delete {
			size += len(op.Value)
		}
	}
	if keys > MaxKeys {
		return fmt.Errorf("%w: %d keys, the limit is %d", ErrTooLarge, keys, MaxKeys)
	}
	if size > MaxBytes {
		return fmt.Errorf("%w: %d bytes of keys and values, the limit is %d", ErrTooLarge, size, MaxBytes)
	}
	return nil
}

func claimKey(seen map[string]struct{}, key string) error {
	if err := ValidateKey(key); err != nil {
		return err
	}
	if _, twice := seen[key]; twice {
		return fmt.Errorf("%w: key %q appears twice", ErrInvalid, key)
	}
	seen[key] = struct{}{}
	return nil
}

// ValidateKey returns nil for a key that every engine can store: 1 to MaxKey bytes of
// UTF-8 without control characters. Otherwise it returns ErrInvalid.
func ValidateKey(key string) error {
	if key == "" || len(key) > MaxKey {
		return fmt.Errorf("%w: a key must be 1 to %d bytes long, got %d", ErrInvalid, MaxKey, len(key))
	}
	if !utf8.ValidString(key) {
		return fmt.Errorf("%w: key %q is not valid UTF-8", ErrInvalid, key)
	}
	for i := range len(key) {
		if key[i] < 0x20 || key[i] == 0x7f {
			return fmt.Errorf("%w: key %q contains a control character", ErrInvalid, key)
		}
	}
	return nil
}

// NewGeneration returns a unique name for a generation: 128 random bits as 32
// hexadecimal digits. A new store begins with one too, so a store that was wiped and
// created again is not mistaken for the old one.
func NewGeneration() string {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never fails: crypto/rand.Read crashes the process instead
	return hex.EncodeToString(b[:])
}

// ValidateGeneration returns nil for a name in the form of NewGeneration.
func ValidateGeneration(name string) error {
	if b, err := hex.DecodeString(name); err != nil || len(b) != 16 {
		return fmt.Errorf("%w: %q is not a valid generation name", ErrInvalid, name)
	}
	return nil
}
