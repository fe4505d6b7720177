//go:build !linux

package sock

import "time"

// AckState returns the zero value, because the information isn't available on this platform.
func (*Conn) AckState() AckState { return AckState{} }

// SetUserTimeout does nothing.
func (*Conn) SetUserTimeout(time.Duration) {}

// SetMaxAckDelay reports false, because this platform has no such option.
func (*Conn) SetMaxAckDelay(time.Duration) bool { return false }

// SetMinRTO reports false, because this platform has no such option.
func (*Conn) SetMinRTO(time.Duration) bool { return false }

// StartKeepAlive does nothing, because the listener has started the probes on this platform.
func (*Conn) StartKeepAlive() {}
