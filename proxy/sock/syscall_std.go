//go:build darwin || (linux && (race || !(amd64 || arm64)))

package sock

import "syscall"

// The functions below are the equivalents of those in syscall_raw.go, using package syscall, which
// tells the race detector that a write happens before the read of its bytes.

func recv(fd uintptr, p []byte) (int, error) { return call(syscall.Read, fd, p) }

func peek(fd uintptr) (int, error) {
	var one [1]byte
	return call(func(fd int, p []byte) (int, error) {
		n, _, err := syscall.Recvfrom(fd, p, syscall.MSG_PEEK|syscall.MSG_DONTWAIT)
		return n, err
	}, fd, one[:])
}

type message struct{}

// send sends as much as possible of the first nonempty part.
func (*message) send(fd uintptr, parts *[3][]byte) (int, error) {
	for _, p := range parts {
		if len(p) > 0 {
			return call(syscall.Write, fd, p)
		}
	}
	return 0, nil
}

func call(f func(int, []byte) (int, error), fd uintptr, p []byte) (int, error) {
	for {
		n, err := f(int(fd), p)
		if err != syscall.EINTR { //nolint:errorlint // a raw errno is never wrapped
			return max(n, 0), err
		}
	}
}
