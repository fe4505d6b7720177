package main

import (
	"context"
	"errors"
	"strconv"
	"time"
)

// batchTime is how long a turn repeats a short operation.
const batchTime = 15 * time.Millisecond

// errTimeLimit reports an operation that didn't finish in time.
var errTimeLimit = errors.New("time limit exceeded")

// A stopwatch adds up the cost of the measured parts of a turn.
type stopwatch struct {
	world *world
	used  cost
	wall  time.Duration
}

// measure counts work, and what the daemons do afterward until they are idle.
func (s *stopwatch) measure(ctx context.Context, linger time.Duration, work func() error) error {
	w := s.world

	before, err := w.meter.read()
	if err != nil {
		return err
	}

	err = w.profile.during(func() error {
		if err := work(); err != nil {
			return err
		}
		time.Sleep(linger)
		return w.meter.settle(ctx)
	})

	after, readErr := w.meter.read()
	s.used = s.used.plus(after.used.minus(before.used))
	s.wall += after.at.Sub(before.at)

	return errors.Join(err, readErr)
}

// turn returns the cost of one operation, without background work. With errTimeLimit, it returns the cost so far.
func (w *world) turn(ctx context.Context, r row) (cost, error) {
	w.nextOperation()
	if err := w.runUnmeasured(ctx, r.prepare, r.group.lingers); err != nil {
		return cost{}, err
	}

	limited, cancel := context.WithTimeout(ctx, w.Limit)
	defer cancel()

	watch := stopwatch{world: w}
	count, err := w.operate(limited, r, &watch)
	if err != nil && limited.Err() != nil {
		err = errors.Join(errTimeLimit, err)
	}
	used := watch.used.minus(w.background.during(watch.wall)).times(1 / float64(count))

	return used, errors.Join(err, w.runUnmeasured(ctx, r.undo, r.group.lingers))
}

// operate runs the measured part of a turn, and returns the number of operations.
func (w *world) operate(ctx context.Context, r row, watch *stopwatch) (count int, err error) {
	var linger time.Duration
	if r.group.lingers && !r.repeats() {
		linger = w.Linger
	}

	err = watch.measure(ctx, linger, func() error {
		for started := time.Now(); ; w.nextOperation() {
			count++
			if err := r.do.run(ctx, w); err != nil || !r.repeats() || time.Since(started) > batchTime {
				return err
			}
		}
	})

	for err == nil && r.await != nil {
		pending := r.await.run(ctx, w)
		if pending == nil {
			break
		}
		if err = watch.measure(ctx, max(linger, 10*time.Millisecond), func() error { return nil }); err != nil {
			err = errors.Join(pending, err)
		}
	}

	return max(count, 1), err
}

// runUnmeasured runs a step, if there is one, and waits for the work that it causes.
func (w *world) runUnmeasured(ctx context.Context, s step, lingers bool) error {
	ctx, cancel := context.WithTimeout(ctx, w.Limit)
	defer cancel()

	if s != nil {
		if err := s.run(ctx, w); err != nil {
			return err
		}
		if lingers {
			time.Sleep(w.Linger)
		}
	}

	return w.meter.settle(ctx)
}

func (w *world) nextOperation() {
	w.serial++
	w.vars["n"] = strconv.Itoa(w.serial)
}
