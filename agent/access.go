package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os/user"
	"slices"
	"strconv"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/internal/system"
)

// access identifies the users, other than root and the agent's own user, that may use the agent's sockets.
type access struct {
	gid      int // may use the local API; -1: no such group
	proxyUID int // may connect to the feed; -1: no such user
}

// newAccess looks up the configured group and user. It ignores a name that doesn't exist on this host.
func newAccess(cfg Config) (access, error) {
	a := access{gid: -1, proxyUID: -1}
	if g, err := user.LookupGroup(cfg.Group); err == nil {
		if a.gid, err = strconv.Atoi(g.Gid); err != nil {
			return access{}, fmt.Errorf("group %s: %w", cfg.Group, err)
		}
	} else if capture.IsTransient(err) {
		return access{}, fmt.Errorf("look up group %s: %w", cfg.Group, err)
	}
	if u, err := user.Lookup(cfg.Proxy.User); err == nil {
		if a.proxyUID, err = strconv.Atoi(u.Uid); err != nil {
			return access{}, fmt.Errorf("user %s: %w", cfg.Proxy.User, err)
		}
	} else if capture.IsTransient(err) {
		return access{}, fmt.Errorf("look up user %s: %w", cfg.Proxy.User, err)
	}
	return a, nil
}

// proxy reports whether a user may connect to the feed.
func (a access) proxy(uid uint32) bool { return a.proxyUID >= 0 && int64(uid) == int64(a.proxyUID) }

// api reports whether a process may use the local API.
func (a access) api(c system.Peer) bool {
	if localapi.IsOwner(c) || int64(c.GID) == int64(a.gid) {
		return true
	}
	u, err := user.LookupId(strconv.FormatUint(uint64(c.UID), 10))
	if err != nil {
		return false
	}
	groups, err := u.GroupIds()
	return err == nil && slices.Contains(groups, strconv.Itoa(a.gid))
}

// relay reports whether a process may connect to the Consul bridge's relay.
func (a access) relay(c system.Peer) bool { return localapi.IsOwner(c) || a.proxy(c.UID) }

// guardedListener closes the connections of processes that it doesn't allow.
type guardedListener struct {
	net.Listener
	allows func(system.Peer) bool
}

// Accept implements net.Listener.
func (l guardedListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if peer, err := system.PeerOf(c); err == nil && l.allows(peer) {
			return c, nil
		}
		_ = c.Close()
	}
}

// listenLocal opens one of the agent's own sockets.
func listenLocal(ctx context.Context, path string, gid int) (net.Listener, error) {
	l, err := system.Listen(ctx, path, gid)
	if system.Linux && errors.Is(err, system.ErrLocked) {
		return nil, fmt.Errorf("%s: %w", path, ErrRunning)
	}
	return l, err
}
