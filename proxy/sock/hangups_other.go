//go:build !linux

package sock

import "net"

// Hangups reports nothing on this platform.
type Hangups struct{}

// Watch never calls notify.
func (*Hangups) Watch(net.Conn, func()) (stop func()) { return func() {} }

// Close does nothing.
func (*Hangups) Close() {}
