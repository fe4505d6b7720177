//go:build integration

package vm_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// endpoint is an address that leads to a Redis server, and the host that calls it.
type endpoint struct {
	from    *machines.Host
	address string
}

// connect only completes a TCP handshake.
func (e endpoint) connect() error {
	conn, err := e.from.Dial(e.address)
	if err != nil {
		return err
	}

	return conn.Close()
}

// expectRefusal returns an error unless a connection is refused.
func (e endpoint) expectRefusal() error {
	err := e.connect()
	if errors.Is(err, syscall.ECONNREFUSED) {
		return nil
	}

	return errors.Join(fmt.Errorf("%s didn't refuse the connection", e.address), err)
}

// call sends a command on a new connection.
func (e endpoint) call() error {
	conn, err := e.from.Dial(e.address)
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // the response decides

	return ping(conn)
}

// openSession returns a working connection, which is closed when the test ends.
func (e endpoint) openSession(t *testing.T) net.Conn {
	t.Helper()

	conn, err := e.from.Dial(e.address)
	check.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	check.NoError(t, ping(conn))

	return conn
}

func ping(conn net.Conn) error {
	if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		return err
	}
	if _, err := io.WriteString(conn, "PING\r\n"); err != nil {
		return err
	}

	response, err := bufio.NewReader(conn).ReadString('\n')
	if err != nil {
		return fmt.Errorf("read from %s: %w", conn.RemoteAddr(), err)
	}
	if response != "+PONG\r\n" {
		return fmt.Errorf("%s responded with %q", conn.RemoteAddr(), response)
	}

	return nil
}

// callAll makes each of the application's calls once.
func (s *site) callAll() error { return errors.Join(s.web.call(), s.backup.call(), s.front.call()) }

func (s *site) awaitCalls(t *testing.T) {
	t.Helper()

	await(t, "the call out of the VM works", s.front.call)
	await(t, "the call into the VM works", s.web.call)
	await(t, "the call within the VM works", s.backup.call)
}

// outcomes are the results of repeated attempts.
type outcomes struct {
	successes []time.Time
	failures  []error
}

// repeat starts an attempt now and at every interval until stop is called. They overlap, so one that hangs leaves no gap.
func repeat(interval time.Duration, attempt func() error) (stop func() outcomes) {
	var (
		running sync.WaitGroup
		mu      sync.Mutex
		results outcomes
	)

	record := func() {
		err := attempt()

		mu.Lock()
		defer mu.Unlock()

		if err == nil {
			results.successes = append(results.successes, time.Now())
		} else {
			results.failures = append(results.failures, err)
		}
	}

	stopped := make(chan struct{})
	running.Go(func() {
		for {
			running.Go(record)

			select {
			case <-stopped:
				return
			case <-time.After(interval):
			}
		}
	})

	return sync.OnceValue(func() outcomes {
		close(stopped)
		running.Wait()

		return results
	})
}

func (o outcomes) wantNoSuccess(t *testing.T, what string) {
	t.Helper()

	count := len(o.successes)
	t.Logf("%s: %d of %d attempts succeeded", what, count, count+len(o.failures))

	if count > 0 {
		t.Errorf("%s succeeded from %s to %s", what, o.successes[0].Format(time.TimeOnly), o.successes[count-1].Format(time.TimeOnly))
	}
}

// guarded wraps a step, during which the outsider polls the closed port and must never connect. Afterward, the allowed calls must work.
func (s *site) guarded(body func(*testing.T)) func(*testing.T) {
	return func(t *testing.T) {
		t.Helper()

		stop := repeat(500*time.Millisecond, s.privatePort.connect)
		defer func() { stop().wantNoSuccess(t, "connecting to the closed port") }()

		body(t)
		s.awaitCalls(t)

		// These controls show that the probes reach the VM.
		if err := s.front.connect(); err != nil {
			t.Errorf("the outsider can't connect to the open port: %v", err)
		}
		check.NoError(t, s.privatePort.expectRefusal())
	}
}
