package logs

import (
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestStalledReader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const lines = 1100 // of 1 KiB

		var got strings.Builder
		resume := make(chan struct{})
		q := &queue{out: writerFunc(func(p []byte) (int, error) {
			<-resume
			return got.Write(p)
		})}

		start := time.Now()
		for i := range lines {
			_, _ = fmt.Fprintf(q, "%1023d\n", i)
			time.Sleep(time.Second)
		}
		q.flush(FlushTimeout)

		if waited := time.Since(start) - lines*time.Second; waited != waitBudget+FlushTimeout {
			t.Errorf("logging and flushing took %v", waited)
		}

		close(resume)
		q.flush(FlushTimeout)

		want := regexp.MustCompile(`^ +0\n.* count=75\n +76\n`)
		if !want.MatchString(got.String()) || !strings.HasSuffix(got.String(), " 1099\n") || q.dropped.Load() != 75 {
			t.Errorf("dropped %d lines, and wrote %v", q.dropped.Load(), strings.Fields(got.String()))
		}
	})
}

func TestSlowReader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		q := &queue{out: writerFunc(func(p []byte) (int, error) {
			time.Sleep(3 * time.Millisecond)
			return len(p), nil
		})}
		defer q.flush(FlushTimeout)

		start := time.Now()
		for range 100 {
			_, _ = fmt.Fprintln(q, "line")
		}

		if waited := time.Since(start); waited != waitBudget {
			t.Errorf("logging took %v, want %v", waited, waitBudget)
		}
	})
}

// TestFullDisk never flushes, so it also shows that lines are written before a panic could follow them.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var got strings.Builder
		capacity := 6
		q := &queue{out: writerFunc(func(p []byte) (int, error) {
			n, _ := got.Write(p[:min(len(p), capacity-got.Len())])
			if n < len(p) {
				return n, syscall.ENOSPC
			}
			return n, nil
		})}

		for _, line := range []string{"one", "two", "three"} {
			_, _ = fmt.Fprintln(q, line)
		}
		capacity = 1000
		_, _ = fmt.Fprintln(q, "four")

		want := regexp.MustCompile(`^one\ntw\ntime=.* count=2\nfour\n$`)
		if !want.MatchString(got.String()) || q.dropped.Load() != 2 {
			t.Errorf("dropped %d lines, and wrote %q", q.dropped.Load(), got.String())
		}
	})
}
