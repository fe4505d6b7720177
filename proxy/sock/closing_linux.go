package sock

import (
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/sockdiag"
)

// ClosingSockets lists the closing TCP sockets of all processes in this network namespace. It needs no privileges.
func ClosingSockets() ([]ClosingSocket, error) {
	const closing = sockdiag.FinWait1 | sockdiag.FinWait2 | sockdiag.Closing | sockdiag.LastAck

	var all []ClosingSocket

	err := sockdiag.Dump(unix.IPPROTO_TCP, closing, func(s sockdiag.Socket) {
		hasData := s.Unacknowledged > 1 // the FIN counts as a byte
		all = append(all, ClosingSocket{LocalPort: s.Local.Port(), Owned: s.Inode != 0, Delivering: hasData && s.Retransmits < unresponsiveAfter})
	})
	if err != nil {
		return nil, fmt.Errorf("list the closing sockets: %w", err)
	}

	return all, nil
}
