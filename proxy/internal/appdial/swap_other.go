//go:build !linux

package appdial

// swapRoutingRemoved returns false, because only Linux has traffic capture.
func swapRoutingRemoved() bool { return false }
