package harness

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"

	"golang.org/x/sys/unix"
)

func cpuSet(cpus []int) *unix.CPUSet {
	var set unix.CPUSet
	for _, cpu := range cpus {
		set.Set(cpu)
	}
	return &set
}

// OnCPUs runs start, and whatever processes it starts, on some CPUs.
func OnCPUs(cpus []int, start func() error) (err error) {
	runtime.LockOSThread() // a process inherits from the thread that makes it
	defer runtime.UnlockOSThread()
	var before unix.CPUSet
	if err := unix.SchedGetaffinity(0, &before); err != nil {
		return fmt.Errorf("read the CPU affinity: %w", err)
	}
	if err := unix.SchedSetaffinity(0, cpuSet(cpus)); err != nil {
		return fmt.Errorf("choose CPUs %v: %w", cpus, err)
	}
	defer func() { err = errors.Join(err, unix.SchedSetaffinity(0, &before)) }()
	return start()
}

// Confined runs work with all threads of this process on some CPUs, so that neither
// the client's goroutines nor the runtime's own threads compete with the proxies.
func Confined(cpus []int, work func() error) (err error) {
	var before unix.CPUSet
	if err := unix.SchedGetaffinity(0, &before); err != nil {
		return fmt.Errorf("read the CPU affinity: %w", err)
	}
	// The client blocks one of GOMAXPROCS. An explicit value keeps the runtime from adapting it to the affinity.
	runtime.GOMAXPROCS(max(2, runtime.NumCPU()))
	defer func() { err = errors.Join(err, setAffinity(os.Getpid(), &before)) }()
	if err := Pin(os.Getpid(), cpus); err != nil {
		return err
	}
	return work()
}

// Pin moves all threads of a process to some CPUs.
func Pin(pid int, cpus []int) error { return setAffinity(pid, cpuSet(cpus)) }

func setAffinity(pid int, set *unix.CPUSet) error {
	tids, err := Threads(pid)
	if err != nil {
		return err
	}
	for _, tid := range tids {
		if err := unix.SchedSetaffinity(tid, set); err != nil && !errors.Is(err, unix.ESRCH) {
			return fmt.Errorf("set the CPU affinity: %w", err)
		}
	}
	return nil
}

// Threads returns the IDs of a process's threads.
func Threads(pid int) (tids []int, err error) {
	entries, err := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		tid, err := strconv.Atoi(entry.Name())
		if err != nil {
			return nil, err
		}
		tids = append(tids, tid)
	}
	return tids, nil
}
