//go:build integration

package differential_test

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// arrivals has the monotonic times at which each message of a workload has arrived, by its number.
type arrivals map[int][]int64

// inbox is the application's record of numbered messages. It is a file, so that it survives a restart of the application.
type inbox struct {
	file *os.File
}

func openInbox(path string) inbox {
	return inbox{file: check.Must(os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))}
}

// record notes the arrival of a message, which is written as WORKLOAD/NUMBER.
func (in inbox) record(message string) error {
	_, err := fmt.Fprintf(in.file, "%s/%d\n", message, monotonicNow())
	return err
}

func (s *site) inboxPath() string { return s.destination.Machine.Path("inbox") }

func (s *site) readInbox() string { return string(check.Must(os.ReadFile(s.inboxPath()))) }

func (s *site) countMessages() int { return strings.Count(s.readInbox(), "\n") }

// listMessages returns the arrivals by workload.
func (s *site) listMessages() map[string]arrivals {
	byWorkload := map[string]arrivals{}
	for line := range strings.Lines(s.readInbox()) {
		line, complete := strings.CutSuffix(line, "\n")
		if !complete {
			break // the application is still writing it
		}

		fields := strings.Split(line, "/")
		if len(fields) != 3 {
			s.t.Fatalf("the application received a corrupted message: %q", line)
		}

		workload, number := fields[0], check.Must(strconv.Atoi(fields[1]))
		if byWorkload[workload] == nil {
			byWorkload[workload] = arrivals{}
		}
		byWorkload[workload][number] = append(byWorkload[workload][number], check.Must(strconv.ParseInt(fields[2], 10, 64)))
	}
	return byWorkload
}

// awaitMessages returns once complete accepts the arrivals, or messages have stopped arriving after a fault of the given duration.
func (s *site) awaitMessages(fault time.Duration, complete func(map[string]arrivals) bool) {
	// TCP backs off, so the next retransmission can take as long as the fault did.
	patience := fault + 30*time.Second

	count, lastArrival := 0, time.Now()
	for ticks := time.Tick(250 * time.Millisecond); time.Since(lastArrival) < patience; <-ticks {
		if complete(s.listMessages()) {
			return
		}
		if current := s.countMessages(); current != count {
			count, lastArrival = current, time.Now()
		}
	}
}
