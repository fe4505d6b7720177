package sock_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"syscall"
	"testing"

	"github.com/meshd/meshd/proxy/sock"
)

// hop is a sender and a receiver with the two sockets of a proxy between them.
type hop struct {
	sender, receiver *net.TCPConn
	src, dst         *sock.Conn
}

func newHop(t *testing.T) hop {
	t.Helper()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	address, _ := l.Addr().(*net.TCPAddr)
	ends := func() (*net.TCPConn, *sock.Conn) {
		outer, err := net.DialTCP("tcp", nil, address)
		if err != nil {
			t.Fatal(err)
		}
		inner, err := l.AcceptTCP()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _, _ = outer.Close(), inner.Close() })
		return outer, sock.New(inner)
	}
	var h hop
	h.sender, h.src = ends()
	h.receiver, h.dst = ends()
	return h
}

func always(int) bool { return true }

// carries checks that data arrives whole, and nothing else.
func (h hop) carries(t *testing.T, pipes *sock.Pipes, data []byte) {
	t.Helper()
	go func() {
		_, _ = h.sender.Write(data)
		_ = h.sender.CloseWrite()
	}()
	got := make(chan []byte)
	go func() {
		all, _ := io.ReadAll(h.receiver)
		got <- all
	}()
	moved := 0
	for moved < len(data) { // it returns if bytes come just as it finds none
		readErr, writeErr := pipes.Move(h.dst, h.src, func(n int) bool { moved += n; return true })
		if err := errors.Join(readErr, writeErr); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := h.src.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("a read finds %v, want the end", err)
	}
	_ = h.dst.CloseWrite()
	if all := <-got; !bytes.Equal(all, data) || moved != len(data) {
		t.Errorf("%d bytes were counted and %d arrived, want the %d that were sent", moved, len(all), len(data))
	}
}

func TestMove(t *testing.T) {
	var pipes sock.Pipes
	defer pipes.Trim()
	data := make([]byte, 16<<20)
	_, _ = rand.Read(data)
	newHop(t).carries(t, &pipes, data)
}

// Bytes that a broken receiver did not take reach nobody else, and their pipes are replaced.
func TestMoveToBrokenReceivers(t *testing.T) {
	var pipes sock.Pipes
	defer pipes.Trim()
	for range 40 {
		h := newHop(t)
		_, _ = h.sender.Write([]byte("secret"))
		_, _ = h.src.Read(make([]byte, 1)) // the rest has come, too
		_ = h.dst.CloseWrite()
		if readErr, writeErr := pipes.Move(h.dst, h.src, always); readErr != nil || !errors.Is(writeErr, syscall.EPIPE) {
			t.Fatalf("errors %v and %v, want EPIPE of the write", readErr, writeErr)
		}
	}
	newHop(t).carries(t, &pipes, []byte("public"))
}

// A reset must not look like an end, although the kernel tells it only once.
func TestMoveReportsReset(t *testing.T) {
	var pipes sock.Pipes
	defer pipes.Trim()
	h := newHop(t)
	_, _ = h.sender.SetLinger(0), h.sender.Close()
	if readErr, writeErr := pipes.Move(h.dst, h.src, always); !errors.Is(readErr, syscall.ECONNRESET) || writeErr != nil {
		t.Errorf("errors %v and %v, want a reset of the read", readErr, writeErr)
	}
}

// splice(2) stops at urgent data for good.
func TestMoveLeavesUrgentDataToRead(t *testing.T) {
	var pipes sock.Pipes
	defer pipes.Trim()
	h := newHop(t)
	raw, err := h.sender.SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	_ = raw.Control(func(fd uintptr) { err = syscall.Sendto(int(fd), []byte("!"), syscall.MSG_OOB, nil) })
	if _, failed := h.sender.Write([]byte("after")); err != nil || failed != nil {
		t.Fatal(err, failed)
	}
	if readErr, writeErr := pipes.Move(h.dst, h.src, always); readErr != nil || writeErr != nil {
		t.Fatal(readErr, writeErr)
	}
	got := make([]byte, 5)
	if _, err := io.ReadFull(h.src, got); err != nil || string(got) != "after" {
		t.Errorf("read %q, %v", got, err)
	}
}
