package system

import "net"

// PeerOf fails: on macOS there is only meshctl, which accepts no connections.
func PeerOf(net.Conn) (Peer, error) { return Peer{}, NeedsLinux("a local socket") }
