package agent_test

import (
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/simnet"
)

// emptyMachine is an agent.Machine without applications.
type emptyMachine struct{ *simnet.Host }

func (m emptyMachine) ListenLocal(path string) (net.Listener, error) { return m.ListenUnix(path) }

func (emptyMachine) ListeningSockets() ([]procnet.Socket, error) { return nil, nil }

func (emptyMachine) SocketClosed() <-chan struct{} { return nil }

// simulate calls test with a bench that runs on a fake clock and an in-memory network.
func simulate(t *testing.T, test func(*bench)) {
	t.Helper()

	// The fake clock starts in the year 2000, which would put every file's modification time in the future.
	start := time.Now().Add(time.Hour)

	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(start))

		// Let all timeouts expire, or synctest would report their goroutines as leaks.
		t.Cleanup(func() { time.Sleep(time.Minute) })

		network := simnet.New()
		b := newBenchOn(t, check.Must(network.Host("10.0.0.1").Listen(7000)))
		b.cfg.Machine = emptyMachine{network.Host("10.0.0.2")}

		test(b)
	})
}

// A certificate request can reach the servers before the service's registration does. The agent must repeat it as
// soon as the service is registered, without the usual backoff of at least half a second.
func TestNewServiceHasItsCertificate(t *testing.T) {
	t.Parallel()

	const early, late, limit = 50 * time.Millisecond, 100 * time.Millisecond, 200 * time.Millisecond

	for name, tt := range map[string]struct{ refusalDelay, registrationDelay time.Duration }{
		"the refusal arrives first":              {early, late},
		"the registration overtakes the refusal": {late, early},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			simulate(t, func(b *bench) {
				b.start()
				b.seen("the host's registration", func(s agenttest.Seen) bool { return s.Registers > 0 })
				time.Sleep(time.Second) // the node's record may cause a second registration

				requested := make(chan struct{})
				markRequested := sync.OnceFunc(func() { close(requested) })

				var registered, signed atomic.Bool
				b.refuse.Store(new(func(rpc string) error {
					switch {
					case rpc == "Register":
						<-requested
						time.Sleep(tt.registrationDelay)
						registered.Store(true)
					case rpc == "Sign" && registered.Load():
						signed.Store(true)
					case rpc == "Sign":
						markRequested()
						time.Sleep(tt.refusalDelay)

						return meshpb.Refuse(
							codes.PermissionDenied, meshpb.ReasonNotRegistered, "not registered", time.Time{})
					}

					return nil
				}))

				b.write("services.d/new.hcl", `service "new" {}`)
				select {
				case <-requested:
				case <-b.deadline().Done():
					b.t.Fatal("the agent didn't request a certificate")
				}

				time.Sleep(limit)
				if !signed.Load() {
					b.t.Errorf("the agent didn't repeat the request within %s", limit)
				}
			})
		})
	}
}
