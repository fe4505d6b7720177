//go:build !linux

package synhold

import (
	"errors"
	"net/netip"
	"os"
	"syscall"
	"time"
)

// SetHolding does nothing on this platform.
func SetHolding(syscall.Conn, bool) {}

// Probe returns errors.ErrUnsupported on this platform.
func Probe() error { return errors.ErrUnsupported }

type rawSockets struct{}

func openRawSockets([]netip.Addr) (rawSockets, error) { return rawSockets{}, errors.ErrUnsupported }
func (rawSockets) send(segment) error                 { return errors.ErrUnsupported }
func (rawSockets) close()                             {}

func openChannel() (ours, theirs *os.File, err error) { return nil, nil, errors.ErrUnsupported }
func trySend(*os.File, []byte) bool                   { return false }

type logReader struct{}

func openLog() (*os.File, error) { return nil, errors.ErrUnsupported }

func duplicate(*os.File) (*os.File, error)                           { return nil, errors.ErrUnsupported }
func awaitUnread(*os.File, time.Duration) bool                       { return false }
func newLogReader(*os.File, func(string, []byte), func()) *logReader { return &logReader{} }
func (*logReader) follow() error                                     { return errors.ErrUnsupported }
func (*logReader) drain()                                            {}
