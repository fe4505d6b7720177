package agent_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/server/meshpb"
)

// run runs an agent that ends by itself, and returns the result of Run.
func (b *bench) run() <-chan error {
	b.t.Helper()
	a, err := agent.New(b.cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		b.t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- a.Run(b.t.Context()) }()
	return done
}

// leave makes the node leave, as meshctl does.
func (b *bench) leave(ctx context.Context) error {
	code, body, err := b.callContext(ctx, http.MethodPost, "/v1/agent/leave", "")
	if err == nil && code != http.StatusOK {
		err = fmt.Errorf("%d %s", code, body)
	}
	return err
}

// TestLeaveWaits: what was registered before the node leaves is answered before the
// server is told that it leaves.
func TestLeaveWaits(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.write("services.d/web.hcl", "service \"web\" {}")
	done := b.run()
	b.seen("registration", func(s agenttest.Seen) bool { return len(s.Registered) == 1 && s.Streams == 1 })
	b.status("registered", func(s localapi.Status) bool { return s.Registration.Current })

	held, release := make(chan struct{}), make(chan struct{})
	hold := sync.OnceFunc(func() { close(held); <-release })
	before := func(rpc string) {
		if rpc == "Register" {
			hold()
		}
	}
	b.before.Store(&before)
	b.write("services.d/api.hcl", "service \"api\" {}")
	<-held
	left := make(chan error, 1)
	go func() { left <- b.leave(t.Context()) }()
	<-time.After(100 * time.Millisecond)
	if seen, _ := b.server.Seen(); seen.Left != 0 {
		t.Error("the node left before a registration was answered")
	}
	close(release)
	if err := <-left; err != nil {
		t.Error(err)
	}
	if err := <-done; err != nil {
		t.Errorf("Run: %v", err)
	}
	if seen, _ := b.server.Seen(); seen.Left != 1 || len(seen.Registered) != 0 {
		t.Errorf("the server saw %+v", seen)
	}
}

// TestLeaveOpensNoStream: the server ends the stream before it answers. That ends
// neither the call, nor does the agent connect again meanwhile: a lease would come of
// it that is lost a moment later. If it is to stay after all, it does.
func TestLeaveOpensNoStream(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.write("services.d/web.hcl", "service \"web\" {}")
	done := b.run()
	b.status("registered", func(s localapi.Status) bool { return s.Registration.Current })
	arrived, release := make(chan struct{}), make(chan struct{})
	before := func(rpc string) {
		if rpc == "Leave" {
			close(arrived)
			<-release
		}
	}
	b.before.Store(&before)
	ctx, cancel := context.WithCancel(t.Context())
	left := make(chan error, 1)
	go func() { left <- b.leave(ctx) }()
	<-arrived
	b.server.Cut()
	b.status("tried to connect", func(s localapi.Status) bool {
		return strings.Contains(s.Server.Error, "the node has left") || len(b.hellos()) > 1
	})
	if n := len(b.hellos()); n != 1 {
		t.Errorf("%d streams", n)
	}
	b.before.Store(nil)
	cancel()
	if err := <-left; !errors.Is(err, context.Canceled) {
		t.Errorf("Leave that is given up: %v", err)
	}
	b.seen("the node that stays connects again", func(s agenttest.Seen) bool { return len(s.Hellos) == 2 && s.Streams == 1 })
	close(release) // the late answer, for which the server ends the streams
	b.seen("it connects once more", func(s agenttest.Seen) bool { return s.Left == 1 && len(s.Hellos) == 3 && s.Streams == 1 })
	b.status("registered again", func(s localapi.Status) bool { return s.Server.Server != "" && s.Registration.Current })
	if err := b.leave(t.Context()); err != nil {
		t.Error(err)
	}
	if err := <-done; err != nil {
		t.Errorf("Run: %v", err)
	}
}

func (b *bench) hellos() []*meshpb.Hello {
	seen, _ := b.server.Seen()
	return seen.Hellos
}

// TestLeaveOverTheSocket: the host's operator makes the node leave, gets an
// answer, and the agent ends.
func TestLeaveOverTheSocket(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.write("services.d/web.hcl", "service \"web\" {}")
	done := b.run()
	b.seen("registration", func(s agenttest.Seen) bool { return len(s.Registered) == 1 && s.Streams == 1 })
	b.status("connected", func(s localapi.Status) bool { return s.Server.Server != "" })
	code, body, err := b.call(http.MethodPost, "/v1/agent/leave", "")
	if err != nil || code != http.StatusOK || !strings.Contains(string(body), `"instances":1`) {
		t.Errorf("%d %s %v", code, body, err)
	}
	if err := <-done; err != nil {
		t.Errorf("Run: %v", err)
	}
	if seen, _ := b.server.Seen(); seen.Left != 1 || len(seen.Registered) != 0 {
		t.Errorf("the server saw %+v", seen)
	}
}
