//go:build linux && (race || !(amd64 || arm64))

package sock

import "syscall"

// The functions below do what those of syscall_raw.go do, with package syscall. It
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

// send sends as much as fits of the first part that has bytes.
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
		if err != syscall.EINTR { //nolint:errorlint // an errno as the kernel returns it
			return max(n, 0), err
		}
	}
}
