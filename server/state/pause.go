package state

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/meshd/meshd/server/store"
)

const (
	// RestorePause is the only key in WritePauses.
	RestorePause = "restore"
	// pauseLimit ends a pause whose server has crashed.
	pauseLimit = 15 * time.Second
	// exclusiveAttempts allows for writes that were in flight when a pause started.
	exclusiveAttempts = 10
)

// A WritePause makes all servers refuse other writes, so that a restore can commit on a busy cluster.
type WritePause struct {
	Since time.Time `json:"since"`
}

// WritePauses holds the current pauses, by name.
var WritePauses = byName[WritePause]("write-pause")

// Exclusively calls replace with the current state. replace must replace the whole store with one that has no WritePause, or fail with
// store.ErrConflict if the store has advanced. After a conflict, Exclusively pauses other writers and calls it again.
func (s *State) Exclusively(ctx context.Context, replace func(*Snapshot) error) error {
	attempt := func() error {
		current, err := s.Fresh(ctx)
		if err != nil {
			return err
		}

		return replace(current)
	}

	if err := attempt(); !errors.Is(err, store.ErrConflict) {
		return err
	}

	defer s.resumeWrites(ctx)

	pause := func(tx *Tx) error { return WritePauses.Put(tx, RestorePause, WritePause{Since: time.Now().UTC()}) }

	for range exclusiveAttempts {
		if _, err := s.Update(ctx, pause); err != nil {
			return fmt.Errorf("pause other writes: %w", err)
		}

		if err := attempt(); !errors.Is(err, store.ErrConflict) {
			return err
		}
	}

	return fmt.Errorf("nothing was restored, because another server or restore keeps writing: %w", ErrContention)
}

// resumeWrites ends the pause of a restore that failed or was canceled.
func (s *State) resumeWrites(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), pauseLimit)
	defer cancel()

	_, err := s.Update(ctx, func(tx *Tx) error {
		if _, paused := WritePauses.Get(tx, RestorePause); paused {
			WritePauses.Delete(tx, RestorePause)
		}

		return nil
	})
	if err != nil {
		s.log.WarnContext(ctx, "failed to resume writes after a restore; the pause will expire", slog.Any("error", err))
	}
}

// checkWritePause refuses a write during a pause. The write can't wait instead, because the restore may remove its caller's permissions.
func checkWritePause(tx *Tx) error {
	pause, paused := WritePauses.Get(tx.base, RestorePause)
	if !paused || time.Since(pause.Value.Since).Abs() >= pauseLimit {
		return nil
	}

	if _, changesPause := tx.writes[WritePauses.Path(RestorePause)]; changesPause {
		return nil
	}

	return fmt.Errorf("a snapshot is being restored: %w", ErrContention)
}
