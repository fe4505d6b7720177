//go:build !linux

package capture

import "net/netip"

func inheritsMarks() bool { return false }

func setInheritMarks(bool) error { return nil }

func markObstacle() string { return "its host does not run Linux" }

func withoutMarkedSockets(remove func() error) error { return remove() }

func hasSwapMark(_, _ netip.AddrPort) bool { return false }
