package splice_test

import (
	"io"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/sock"
)

// fakeOwner is a stand-in for a connection.
type fakeOwner struct{}

func (fakeOwner) Count(bool, int64) {}
func (fakeOwner) SavesMemory() bool { return false }
func (fakeOwner) HalfClosed()       {}
func (fakeOwner) Interrupt()        {}
func (fakeOwner) FindCause()        {}

// fakeSide is a stand-in for a socket that always has a byte to read.
type fakeSide struct {
	sock.Duplex
	onCloseWrite func()
}

func (fakeSide) ReadPooled(b sock.BufferSource) (int, error) { return copy(b.GetBuffer(), "x"), nil }
func (fakeSide) Close() error                                { return nil }
func (fakeSide) SetReadDeadline(time.Time) error             { return nil }
func (fakeSide) SetWriteDeadline(time.Time) error            { return nil }

func (s fakeSide) CloseWrite() error {
	s.onCloseWrite()
	return nil
}

// resetSide is a stand-in for a socket whose reset goes to a write, which returns only after a read has seen EOF.
type resetSide struct {
	fakeSide
	writing, mayReturn chan struct{}
	finishWrite        func()
}

func (s resetSide) Write([]byte) (int, error) {
	close(s.writing)
	<-s.mayReturn

	return 0, syscall.ECONNRESET
}

func (s resetSide) ReadPooled(sock.BufferSource) (int, error) {
	<-s.writing
	return 0, io.EOF
}

func (s resetSide) State() sock.State {
	s.finishWrite()
	return sock.State{HungUp: true}
}

func TestResetThatAWriteConsumesIsNoNormalEnd(t *testing.T) {
	mayReturn := make(chan struct{})
	finishWrite := sync.OnceFunc(func() { close(mayReturn) })

	var ended atomic.Bool

	client := resetSide{writing: make(chan struct{}), mayReturn: mayReturn, finishWrite: finishWrite}
	server := fakeSide{onCloseWrite: func() {
		ended.Store(true)
		finishWrite()
	}}

	session := splice.New(fakeOwner{}, new(splice.Usage), nil, client, server)
	session.Run(new(sync.WaitGroup))

	broken := session.Close()
	if !broken || ended.Load() {
		t.Errorf("broken is %v, and the server saw a normal end: %v", broken, ended.Load())
	}
}
