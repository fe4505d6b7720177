package shop

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"
)

// storeProtocol stands in for a database's protocol: a session sends one command per line, and gets "OK" or "ERR" for each.
var storeProtocol = protocol{name: "tcp", check: "%s", serve: serveStore, connect: connectStore}

// The settings of a client's connection pool.
const (
	maxIdleSessions = 4
	maxSessionAge   = time.Minute
)

var errCommandFailed = errors.New("the store rejected the command")

func serveStore(ctx context.Context, l net.Listener, handlers map[string]handler) error {
	var sessions sync.WaitGroup
	defer sessions.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = l.Close() })
	for {
		conn, err := l.Accept()
		if err != nil {
			return err
		}
		sessions.Go(func() { serveSession(ctx, conn, handlers) })
	}
}

func serveSession(ctx context.Context, conn net.Conn, handlers map[string]handler) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	for lines := bufio.NewScanner(conn); lines.Scan(); {
		response := "ERR\n"
		if handle, ok := handlers[lines.Text()]; ok && handle(ctx) == nil {
			response = "OK\n"
		}
		if _, err := io.WriteString(conn, response); err != nil {
			return
		}
	}
}

type storeCaller struct {
	address string
	dial    dialFunc
	idle    chan session
}

type session struct {
	net.Conn
	reader *bufio.Reader
	opened time.Time
}

func connectStore(address string, dial dialFunc) (caller, error) {
	return storeCaller{address, dial, make(chan session, maxIdleSessions)}, nil
}

// call prefers an idle session. Like a database driver, it retries on a new session if the idle one turns out to be broken.
func (c storeCaller) call(ctx context.Context, command string) error {
	select {
	case s := <-c.idle:
		if err := c.send(ctx, s, command); err == nil || errors.Is(err, errCommandFailed) || ctx.Err() != nil {
			return err
		}
	default:
	}
	conn, err := c.dial(ctx, c.address)
	if err != nil {
		return err
	}
	return c.send(ctx, session{conn, bufio.NewReader(conn), time.Now()}, command)
}

// send runs a command, and then closes the session or returns it to the pool.
func (c storeCaller) send(ctx context.Context, s session, command string) error {
	stop := context.AfterFunc(ctx, func() { _ = s.Close() })
	var response string
	_, err := fmt.Fprintln(s, command)
	if err == nil {
		response, err = s.reader.ReadString('\n')
	}
	if reusable := stop() && err == nil && time.Since(s.opened) < maxSessionAge; !reusable || !c.keep(s) {
		_ = s.Close()
	}
	if err == nil && response != "OK\n" {
		return errCommandFailed
	}
	return err
}

// keep adds s to the pool, unless the pool is full.
func (c storeCaller) keep(s session) bool {
	select {
	case c.idle <- s:
		return true
	default:
		return false
	}
}

func (c storeCaller) close() {
	for {
		select {
		case s := <-c.idle:
			_ = s.Close()
		default:
			return
		}
	}
}
