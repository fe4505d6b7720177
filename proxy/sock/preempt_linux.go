package sock

import (
	"os"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// shortSlice is the time slice during bulk transfers. The default is 0.7 to 3 ms, depending on the number of CPUs.
	shortSlice = 100 * time.Microsecond
	// sliceHold is how long short slices last after a transfer, at least. They cost small requests some of their batching.
	sliceHold = time.Second
)

// timeSlices controls the time slices of this process's threads.
var timeSlices sliceControl

// sliceControl shortens the time slices while transfers are running. The process keeps its share of the CPU, but receives it in
// smaller pieces. Linux supports this since 6.12.
type sliceControl struct {
	short  atomic.Bool
	needed atomic.Bool // since expire last ran
}

// allowPreemption lets the kernel run another process if this thread's time slice is used up. Otherwise, the kernel may notice that
// only at its next tick, which is up to 10 ms away. Unlike sched_yield, this gives up no CPU time that the thread is entitled to.
func allowPreemption() {
	timeSlices.shorten()

	// To read this clock, the scheduler updates the thread's accounting, which includes checking its slice.
	var used unix.Timespec
	_, _, _ = syscall.RawSyscall(unix.SYS_CLOCK_GETTIME, unix.CLOCK_THREAD_CPUTIME_ID, uintptr(unsafe.Pointer(&used)), 0) //nolint:gosec // it lives for the call
}

func (s *sliceControl) shorten() {
	if !s.needed.Load() {
		s.needed.Store(true)
	}

	if !s.short.Load() && s.short.CompareAndSwap(false, true) {
		setTimeSlices(shortSlice)
		time.AfterFunc(sliceHold, s.expire)
	}
}

// expire restores the default slices, unless a transfer has run since the last call.
func (s *sliceControl) expire() {
	if s.needed.Swap(false) {
		time.AfterFunc(sliceHold, s.expire)
		return
	}

	setTimeSlices(0)
	s.short.Store(false)
}

// setTimeSlices sets the slice of every thread, and new threads inherit it. Zero is the kernel's default. It leaves the nice value,
// and threads with another scheduling policy, alone. Errors, as from a seccomp filter, only cost latency.
func setTimeSlices(slice time.Duration) {
	threads, _ := os.ReadDir("/proc/self/task")

	for _, thread := range threads {
		id, err := strconv.Atoi(thread.Name())
		if err != nil {
			continue
		}

		attributes, err := unix.SchedGetAttr(id, 0)
		if err != nil || attributes.Policy != unix.SCHED_NORMAL || attributes.Runtime == 0 { // older kernels report no slice
			continue
		}

		attributes.Runtime = uint64(slice) //nolint:gosec // it isn't negative
		_ = unix.SchedSetAttr(id, attributes, 0)
	}
}
