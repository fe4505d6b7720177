//go:build !linux

package observe

import "github.com/meshd/meshd/internal/system"

// probe can't be opened on this operating system.
type probe struct {
	group   uint16
	queue   *queue
	cgroups interface {
		cgroupPaths
		update()
	}
}

func openProbe(func()) (*probe, error) { return nil, system.NeedsLinux("observing connections") }

func (*probe) close()   {}
func (*probe) readLog() {}

func (*probe) conntrack(flow) (trackedFlow, bool) { return trackedFlow{}, false }

func listeningTCP() ([]socket, error) { return nil, system.NeedsLinux("listing sockets") }
func listeningUDP() ([]socket, error) { return nil, system.NeedsLinux("listing sockets") }
func connectedTCP() ([]socket, error) { return nil, system.NeedsLinux("listing sockets") }
