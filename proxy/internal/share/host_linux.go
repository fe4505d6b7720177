package share

import "golang.org/x/sys/unix"

// descriptorLimit returns how many files the process may have open.
func descriptorLimit() int {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return unlimitedDescriptors
	}

	return int(min(limit.Cur, unlimitedDescriptors))
}

// hostMemory returns the size of the host's RAM in bytes, or 0 if it is unknown.
func hostMemory() int64 {
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		return 0
	}

	return int64(info.Totalram) * int64(info.Unit) //nolint:gosec // far below 2^63
}
