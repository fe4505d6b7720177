package sock

import "time"

// epoch is when [Nanotime] began to count.
var epoch = time.Now()

// Nanotime is a monotonic clock in nanoseconds, never 0. It is cheaper to read, to
// compare and to store atomically than a time.Time.
func Nanotime() int64 { return int64(time.Since(epoch)) + 1 }

// TimeOf returns the time of a value of [Nanotime]; that of 0 is the zero time.
func TimeOf(n int64) time.Time {
	if n == 0 {
		return time.Time{}
	}
	return epoch.Add(time.Duration(n - 1))
}
