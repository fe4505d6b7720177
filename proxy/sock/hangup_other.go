//go:build !linux

package sock

import "time"

// LastSegmentAge reports false, because it isn't available on this platform.
func (*Conn) LastSegmentAge() (age time.Duration, known bool) { return 0, false }

func (*Conn) closedAfterAlert() bool { return false }

// pollState reports nothing, because Windows signals a half-close as a hangup.
func pollState(uintptr) State { return State{} }
