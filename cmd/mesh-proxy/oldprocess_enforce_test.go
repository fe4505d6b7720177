package main_test

import (
	"errors"
	"io"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

func awaitReset(t *testing.T, session net.Conn) {
	t.Helper()

	check.NoError(t, session.SetDeadline(time.Now().Add(2*time.Minute)))
	if _, err := io.Copy(io.Discard, session); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the session ended with %v, want a reset", err)
	}
}

func TestOldProcessesEnforceChanges(t *testing.T) {
	for name, change := range map[string]func(w *world){
		"revocation": func(w *world) { w.plan.Bundle = w.plan.Bundle.Revoke(ca.KeyOf(w.keys[0].Chain()[0])) },
		"drain":      func(w *world) { w.plan.Drains = []proxy.Drain{{CloseSessionsWithin: catalog.Duration(time.Second)}} },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, echoApp(t))
			srv, _ := w.agent()
			first := w.proxy()
			w.ready(srv)
			old, active := w.leaveSessions(first.Process.Pid, 3)

			change(w)
			w.plan.Position.Revision++
			check.NoError(t, srv.SetPlan("vm", w.plan))

			for _, process := range old {
				awaitReset(t, process.session)
			}
			w.settled(srv, active)
		})
	}
}

// TestOldProcessRenewsCertificates keeps a session beyond the lifetime of its first certificates, until the renewed ones expire.
func TestOldProcessRenewsCertificates(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for certificates to expire")
	}

	const lifetime = 15 * time.Second

	w := newWorld(t, echoApp(t))
	w.issueKeys(lifetime)
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)
	old, active := w.leaveSessions(first.Process.Pid, 1)

	w.issueKeys(2 * lifetime)
	check.NoError(t, srv.SetKeys("vm", w.keys))

	awaitReset(t, old[0].session)
	if expiry := w.keys[0].Chain()[0].NotAfter; time.Now().Before(expiry) {
		t.Errorf("the session was closed before the renewed certificate expired at %s", expiry)
	}
	w.settled(srv, active)
}
