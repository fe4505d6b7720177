package agent_test

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/server/meshpb"
)

// TestNewServiceHasItsCertificate: the request for it may reach the servers before the registration does. It is repeated as soon as the
// service is registered, not after the pause that follows a refusal, which is at least half a second.
// A busy machine can only slow an attempt down, so one fast attempt is the proof.
func TestNewServiceHasItsCertificate(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.start()
	b.seen("a host without services", func(s agenttest.Seen) bool { return s.Registers > 0 }) // the record of its node may cause a second
	var took []time.Duration
	for i := range 50 {
		refused, signed := make(chan struct{}), make(chan time.Duration, 1)
		refuseOnce := sync.OnceFunc(func() { close(refused) })
		var registered atomic.Pointer[time.Time]
		refuse := func(rpc string) error {
			switch at := registered.Load(); {
			case rpc == "Register" && at == nil:
				<-refused
				now := time.Now()
				registered.Store(&now)
			case rpc == "Sign" && at == nil:
				refuseOnce()
				return meshpb.Refuse(codes.PermissionDenied, meshpb.ReasonNotRegistered, "it is not registered", time.Time{})
			case rpc == "Sign":
				signed <- time.Since(*at)
			}
			return nil
		}
		b.refuse.Store(&refuse)
		b.write(fmt.Sprintf("services.d/new%d.hcl", i), fmt.Sprintf("service \"new%d\" {}", i))
		select {
		case d := <-signed:
			if d < 450*time.Millisecond {
				return
			}
			took = append(took, d)
		case <-b.deadline().Done():
			t.Fatal("no certificate was asked for after the registration")
		}
	}
	t.Errorf("the requests came %s after the registrations", took)
}
