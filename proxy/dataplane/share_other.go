//go:build !linux

package dataplane

import "net"

func descriptorLimit() int { return unlimitedDescriptors }

func hostMemory() int64 { return 0 }

// pollSocket reports nothing, because Windows signals a half-close as a hangup.
func pollSocket(net.Conn) socketState { return socketState{} }
