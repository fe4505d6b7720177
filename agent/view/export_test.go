package view

import "time"

// ServerPicker is serverPicker, for tests.
type ServerPicker = serverPicker

// MovePacer is movePacer, for tests.
type MovePacer = movePacer

// NewMovePacer returns a pacer with the default interval.
func NewMovePacer() *MovePacer { return &movePacer{interval: moveInterval} }

// SetMoveInterval overrides moveInterval. Call it before Run.
func (v *View) SetMoveInterval(interval time.Duration) { v.moves.interval = interval }
