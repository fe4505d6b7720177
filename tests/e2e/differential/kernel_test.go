//go:build integration

package differential_test

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"strconv"
	"sync"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	// oldKernelArgument makes the test binary run the rest of its arguments with execOnOldKernel.
	oldKernelArgument = "old-kernel"
	oldKernelSuffix   = " on an old kernel"

	optionMinRTO      = 45 // TCP_RTO_MIN_US
	optionMaxAckDelay = 46 // TCP_DELACK_MAX_US

	standardMinRTOMillis = 200
)

// execOnOldKernel replaces this process with a command for which the TCP options of Linux 6.15 fail, as they do on older kernels.
// The command's children inherit that. It returns only if it fails.
func execOnOldKernel(command []string) error {
	const (
		load        = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
		jumpIfEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K

		// These are offsets in struct seccomp_data, on a little-endian machine.
		syscallNumber  = 0
		levelArgument  = 24
		optionArgument = 32
	)

	filter := []unix.SockFilter{
		{Code: load, K: syscallNumber},
		{Code: jumpIfEqual, K: unix.SYS_SETSOCKOPT, Jf: 6},
		{Code: load, K: levelArgument},
		{Code: jumpIfEqual, K: unix.IPPROTO_TCP, Jf: 4},
		{Code: load, K: optionArgument},
		{Code: jumpIfEqual, K: optionMinRTO, Jt: 1},
		{Code: jumpIfEqual, K: optionMaxAckDelay, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOPROTOOPT)},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}

	runtime.LockOSThread() // the filter applies only to this thread
	if _, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0, uintptr(unsafe.Pointer(&program))); errno != 0 {
		return fmt.Errorf("install the seccomp filter: %w", errno)
	}

	// Without the filter, the invalid descriptor causes EBADF.
	for _, option := range []int{optionMinRTO, optionMaxAckDelay} {
		if err := unix.SetsockoptInt(-1, unix.IPPROTO_TCP, option, 0); !errors.Is(err, unix.ENOPROTOOPT) {
			return fmt.Errorf("the seccomp filter missed option %d: %w", option, err)
		}
	}
	return unix.Exec(command[0], command, os.Environ())
}

var socketRTO = regexp.MustCompile(`\brto:(\d+)`)

// requireStandardRTO proves that neither proxy has shortened a link's retransmission timeout.
func (s *site) requireStandardRTO() {
	links := fmt.Sprintf("src %[1]s or dst %[1]s", s.destination.MeshAddress())
	for _, host := range s.hosts() {
		matches := socketRTO.FindAllStringSubmatch(host.Run("ss", "-Htin", "state", "established", links), -1)
		if len(matches) == 0 {
			s.t.Fatalf("the %s has no links", host.Machine.Name)
		}

		for _, match := range matches {
			if check.Must(strconv.Atoi(match[1])) < standardMinRTOMillis {
				s.t.Fatalf("the %s has a link with an RTO of %s ms, which an old kernel doesn't allow", host.Machine.Name, match[1])
			}
		}
	}
}

// onBothKernels runs a test on two sites with the default policy at once, with and without the socket options of Linux 6.15.
func onBothKernels(t *testing.T, name string, test func(*site)) {
	t.Helper()

	var subtests sync.WaitGroup
	for name, config := range map[string]siteConfig{name: {}, name + oldKernelSuffix: {oldKernel: true}} {
		subtests.Go(func() {
			t.Run(name, func(t *testing.T) { test(startSite(t, config)) })
		})
	}
	subtests.Wait()
}
