package listen

import (
	"context"
	"net/netip"
	"os"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

// Passable says that the agent opens the sockets, and that processes can pass them on.
const Passable = false

// Open fails: on macOS there is only meshctl.
func Open(context.Context, proxy.Listener) (*os.File, error) {
	return nil, system.NeedsLinux("a listener")
}

func boundTo(*os.File) (path string, at netip.AddrPort) { return "", at }

// Cookie fails, like Open.
func Cookie(*os.File) (uint64, error) { return 0, system.NeedsLinux("a listener") }

// Duplicate fails, like Open.
func Duplicate(*os.File) (*os.File, error) { return nil, system.NeedsLinux("a listener") }
