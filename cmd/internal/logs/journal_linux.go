package logs

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// streamHeader opens a stream as sd_journal_stream_fd(3) does: an identifier, no unit name, default priority "info", priority
// prefixes on, and no forwarding to syslog, the kernel log or the console.
const streamHeader = "%s\n\n6\n1\n0\n0\n0\n"

// reconnect opens a new stream to the socket that file was connected to. It replaces the file descriptors themselves, so that
// panics, the access log and future child processes use the new stream too.
func reconnect(file *os.File, program string) error {
	broken := int(file.Fd())

	address, err := unix.Getpeername(broken)
	if err != nil {
		return err
	}

	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd) //nolint:errcheck // its duplicates keep the stream open

	if err := unix.Connect(fd, address); err != nil {
		return err
	}

	if _, err := unix.Write(fd, fmt.Appendf(nil, streamHeader, program)); err != nil {
		return err
	}

	if streamID(os.Stdout) == streamID(file) {
		if err := unix.Dup3(fd, unix.Stdout, 0); err != nil {
			return err
		}
	}

	if err := unix.Dup3(fd, broken, 0); err != nil {
		return err
	}

	return os.Setenv(streamVariable, streamID(file))
}
