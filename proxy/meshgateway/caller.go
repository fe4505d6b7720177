package meshgateway

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// gatewayTimeout is the handshake timeout for a local mesh gateway when there is another one to try.
	gatewayTimeout = 2 * time.Second
	// avoidFor is how long a gateway that has failed is tried last.
	avoidFor = 10 * time.Second
)

// ErrOutage means that a hop beyond the local gateway isn't responding. It counts as a timeout, but may be returned immediately.
var ErrOutage = fmt.Errorf("no response: %w", os.ErrDeadlineExceeded)

// ErrStalled means that the local gateway's host has acknowledged a handshake, but its proxy hasn't responded.
var ErrStalled = errors.New("its proxy is paused or overloaded")

// Caller dials peer meshes through the local mesh's gateways. It is safe for concurrent use, and the zero value is ready to use.
type Caller struct {
	mu     sync.Mutex
	failed map[[2]string]time.Time // by peer and address
}

// Dial returns a connection to the target's proxy. own supplies the caller's Leaf and the Bundle.
func (c *Caller) Dial(ctx context.Context, d *dial.Dialer, via *proxy.Peer, own ca.ClientOptions, target Target) (*sock.Conn, error) {
	own.Accept, own.ALPN = ca.Expect(via.Gateway), []string{alpnCaller}
	failure := fmt.Errorf("mesh gateway %s has no healthy instances", via.Gateway.Name)
	addresses := c.order(via)
	for i := 0; i < len(addresses); i++ {
		address := addresses[i]
		request := message{Target: target, HasAlternative: i < len(via.Gateways)-1}

		conn, answer, err := through(ctx, d, address, own, request)
		if answer == draining { // its successor owns the port by now
			conn, answer, err = through(ctx, d, address, own, request)
		}
		if conn != nil {
			return conn, nil
		}

		if answer == referred && len(addresses) == len(via.Gateways) { // wait there after all if the others fail
			addresses = append(addresses, address)
		}

		final := answer == notExported || answer == unreachable || errors.Is(err, ca.ErrNoLeaf) || ctx.Err() != nil
		if final || !isTimeout(failure) { // a gateway that is down must not hide that another is worth waiting for
			failure = fmt.Errorf("mesh gateway %s: %w", address, err)
		}
		if final {
			break
		}
		c.mu.Lock()
		c.failed[[2]string{via.Name, address}] = time.Now()
		c.mu.Unlock()
	}
	return nil, failure
}

func isTimeout(err error) bool {
	failure, ok := errors.AsType[net.Error](err)
	return ok && failure.Timeout()
}

func (c *Caller) order(via *proxy.Peer) []string {
	all := slices.Clone(via.Gateways)
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.failed == nil {
		c.failed = map[[2]string]time.Time{}
	}
	maps.DeleteFunc(c.failed, func(_ [2]string, at time.Time) bool { return time.Since(at) > avoidFor })
	slices.SortStableFunc(all, func(a, b string) int {
		return c.failed[[2]string{via.Name, a}].Compare(c.failed[[2]string{via.Name, b}])
	})
	return all
}

// through requests the target from one gateway. It drops the outer TLS after the response, because all later data is already encrypted.
func through(ctx context.Context, d *dial.Dialer, address string, own ca.ClientOptions, request message) (*sock.Conn, result, error) {
	timeout := OpenTimeout
	if request.HasAlternative {
		timeout = gatewayTimeout
	}

	conn, err := d.TCP(ctx, address)
	if err != nil {
		return nil, "", err
	}
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	secure := tls.Client(conn, ca.ClientConfig(own))
	_ = conn.SetDeadline(time.Now().Add(timeout))
	var answer message
	if err = secure.HandshakeContext(ctx); err == nil {
		answer, err = ask(secure, request, OpenTimeout+linkTimeout)
	} else if errors.Is(err, os.ErrDeadlineExceeded) && !sock.Undelivered(conn) {
		err = fmt.Errorf("%w: %w", ErrStalled, err)
	}
	if !stop() {
		err = ctx.Err()
	}
	if err == nil && answer.Result != carried {
		err = answer.err()
	}
	if err != nil {
		_ = conn.Close()
		return nil, answer.Result, err
	}
	_ = conn.SetDeadline(time.Time{})
	return conn, carried, nil
}
