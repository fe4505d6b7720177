package server

import (
	"context"
	"math"
	"net"
	"os"
	"os/user"
	"strconv"
	"sync"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/api"
)

// withLoginUser adds the person behind an admin socket connection to its context. Other connections are left alone.
func withLoginUser(ctx context.Context, conn net.Conn) context.Context {
	if _, ok := conn.(*net.UnixConn); !ok {
		return ctx
	}

	peer, err := system.PeerOf(conn)
	if err != nil {
		return ctx
	}

	uid, ok := loginUID(peer.PID)
	if !ok {
		return ctx
	}

	// The name is looked up later, because a slow directory must not block the accept loop.
	return api.WithLoginUser(ctx, sync.OnceValue(func() string {
		if account, err := user.LookupId(uid); err == nil {
			return account.Username
		}

		return "uid " + uid
	}))
}

// loginUID returns the user who logged in to start a process. The kernel keeps it across sudo and su; see
// audit_setloginuid(3). It reports false for a process without a login, such as a service, and for one that the server
// can't see.
func loginUID(pid int) (string, bool) {
	if self, _ := os.Readlink("/proc/self"); self != strconv.Itoa(os.Getpid()) {
		return "", false // /proc shows another PID namespace, where pid is a different process
	}

	text, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/loginuid")
	if err != nil {
		return "", false
	}

	uid, err := strconv.ParseUint(string(text), 10, 32)

	return string(text), err == nil && uid != math.MaxUint32
}
