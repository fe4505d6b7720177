package threads

import (
	"math"
	"time"
)

const (
	// Samples are restInterval apart, or busyInterval while something may have to change. An idle process pays for each.
	restInterval = 200 * time.Millisecond
	busyInterval = 40 * time.Millisecond
	// Threads that run for busyShare of their time are watched closely, and at fullShare they are too few. After a reduction they
	// run for at most fitShare.
	busyShare = 0.3
	fitShare  = 0.6
	fullShare = 0.8
	// tooLate is how long a goroutine may wait for a thread. Two samples in a row must be later.
	tooLate = 5 * time.Millisecond
	// calmTime is how long fewer threads must have been enough. A change stops the world for some microseconds.
	calmTime = 400 * time.Millisecond
	// all stands for as many threads as the runtime would choose.
	all = 0
)

// sample is how an interval went.
type sample struct {
	length, cpu time.Duration
	// late is how long the governor itself had to wait. That shows threads that have a backlog, and get too little CPU time to look full.
	late    time.Duration
	threads int
	// crowded says that the host had no CPU to spare, so that another thread would only take turns with those that there are.
	crowded bool
}

// load is how many CPUs the process used.
func (s sample) load() float64 { return float64(s.cpu) / float64(max(s.length, 1)) }

func (s sample) busy() bool { return s.load() >= busyShare*float64(s.threads) }

// demand remembers what the last samples needed.
type demand struct {
	late bool          // the last sample was
	calm time.Duration // for how long fewer threads would have done
	peak int           // how many, at most
}

// next returns the number of threads, and when to take the next sample.
func (d *demand) next(s sample) (threads int, wait time.Duration) {
	late, wasLate := s.late > tooLate, d.late
	fit := max(int(math.Ceil(s.load()/fitShare)), 1)
	switch {
	case late && wasLate, s.load() >= fullShare*float64(s.threads) && !s.crowded:
		*d = demand{late: late}
		return all, busyInterval
	case fit >= s.threads:
		*d = demand{late: late}
		if late || s.busy() {
			return s.threads, busyInterval
		}
		return s.threads, restInterval
	}
	*d = demand{late: late, calm: d.calm + s.length, peak: max(d.peak, fit)}
	if d.calm < calmTime {
		return s.threads, restInterval
	}
	threads, *d = d.peak, demand{}
	return threads, busyInterval
}
