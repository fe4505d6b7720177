package sock

import (
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// minDescriptorTable takes 32 KiB of kernel memory.
const minDescriptorTable = 4096

// descriptorTable is the size that the process's descriptor table has been asked to reach.
var descriptorTable atomic.Int64

// reserveDescriptors grows the kernel's descriptor table in the background once fd shows that it is half full. Growing it blocks for
// several milliseconds. In a system call that the scheduler doesn't know about, that would stall other connections too.
func reserveDescriptors(fd int) {
	size := descriptorTable.Load()
	if int64(fd) < size/2 {
		return
	}

	next := max(4*int64(fd), minDescriptorTable)
	if !descriptorTable.CompareAndSwap(size, next) {
		return
	}

	// After a failure, the table still grows on demand.
	go func() {
		var limit unix.Rlimit
		if unix.Getrlimit(unix.RLIMIT_NOFILE, &limit) != nil {
			return
		}

		// Duplicating the caller's socket would delay its close.
		source, err := unix.Eventfd(0, unix.EFD_CLOEXEC)
		if err != nil {
			return
		}
		defer unix.Close(source) //nolint:errcheck // it has no data

		highest := min(uint64(next), limit.Cur) - 1                                                      //nolint:gosec // next is positive
		if last, err := unix.FcntlInt(uintptr(source), unix.F_DUPFD_CLOEXEC, int(highest)); err == nil { //nolint:gosec // below next
			_ = unix.Close(last)
		}
	}()
}
