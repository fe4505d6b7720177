//go:build integration

package differential_test

import (
	"bufio"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
)

// operate runs an operation of the application, written as NAME or NAME/ARGUMENT. Operations work
// the same way over TCP and HTTP.
func (a *app) operate(operation, peer string, input io.Reader, output io.Writer) error {
	name, argument, _ := strings.Cut(operation, "/")
	input = gatedReader{input, &a.reading}

	var err error
	switch name {
	case "peer":
		_, err = io.WriteString(output, peer)
	case "echo":
		_, err = io.Copy(output, io.MultiReader(strings.NewReader(greeting), input))
	case "digest":
		if argument != "" {
			<-a.wakeups(argument)
		}
		_, err = io.WriteString(output, digest(input))
	case "send":
		_, err = io.Copy(output, payload(check.Must(strconv.Atoi(argument))))
	case "respond-early":
		_, err = io.WriteString(output, greeting)
		_, _ = io.Copy(io.Discard, input) // the client may stop sending
	case "events":
		err = sendEvents(output)
	case "poll":
		// The first wakeup shows the test that the poll has arrived, and the second one ends it.
		<-a.wakeups(argument)
		<-a.wakeups(argument)
		_, err = io.WriteString(output, greeting)
	case "commands":
		err = a.runCommands(peer, input, output)
	case "record":
		err = a.inbox.record(argument)
	case "reset":
		err = errors.New("the client asked for a reset")
	default:
		err = a.control(name, argument)
	}
	return err
}

// runCommands runs one operation per line, as a database does on a pooled connection.
func (a *app) runCommands(peer string, input io.Reader, output io.Writer) error {
	lines := bufio.NewScanner(input)
	for lines.Scan() {
		if err := a.operate(lines.Text(), peer, strings.NewReader(""), output); err != nil {
			return err
		}
	}
	return lines.Err()
}

// control runs an operation that changes the application's behavior.
func (a *app) control(name, argument string) error {
	switch name {
	case "wake":
		a.wakeups(argument) <- struct{}{}
	case "stop-reading":
		a.reading.Lock()
	case "resume-reading":
		a.reading.Unlock()
	case "stop-accepting":
		a.accepting.Lock()
		return a.setBacklog(1, siteServices...)
	case "resume-accepting":
		defer a.accepting.Unlock()
		return a.setBacklog(unix.SOMAXCONN, siteServices...)
	case "slow-down-collector":
		a.slowCollector.Store(true)
		return a.setBacklog(1, collectorService)
	case "speed-up-collector":
		a.slowCollector.Store(false)
		return a.setBacklog(unix.SOMAXCONN, collectorService)
	case "close-idle":
		return a.closeIdle(argument == "reset")
	default:
		return fmt.Errorf("unknown operation %q", name)
	}
	return nil
}

func (a *app) wakeups(poll string) chan struct{} {
	stored, _ := a.polls.LoadOrStore(poll, make(chan struct{}))
	wakeups, _ := stored.(chan struct{})
	return wakeups
}

const (
	greeting = "hello"
	pingLine = "ping\n"
	// eventFormat has an event's sequence number, and the time when it was sent.
	eventFormat = "data: %d %d\n\n"
)

func sendEvents(output io.Writer) error {
	ticks := time.Tick(pace)
	for sequence := 0; ; sequence++ {
		if _, err := fmt.Fprintf(output, eventFormat, sequence, monotonicNow()); err != nil {
			return err
		}
		<-ticks
	}
}

// monotonicNow reads a clock that all processes share, and that never goes back.
func monotonicNow() int64 {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // the clock exists
	return now.Nano()
}

// payload returns the same pseudorandom bytes in every process.
func payload(size int) io.Reader {
	return io.LimitReader(rand.NewChaCha8([32]byte{}), int64(size))
}

// digest reads to the end, and describes the data, or the error that interrupted it.
func digest(input io.Reader) string {
	checksum := crc32.NewIEEE()
	size, err := io.Copy(checksum, input)
	if err != nil {
		return fmt.Sprintf("%d bytes, and then: %v", size, err)
	}
	return fmt.Sprintf("%d bytes with checksum %x", size, checksum.Sum32())
}
