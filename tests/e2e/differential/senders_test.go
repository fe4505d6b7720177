//go:build integration

package differential_test

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const (
	// senderArgument makes the test binary run the senders of numbered messages. In their own process, they have
	// their own descriptor limit, and don't need a thread for each connection attempt.
	senderArgument = "senders"

	// These signals notify that process that the fault has started, and that it has ended.
	injectedSignal = syscall.SIGUSR1
	healedSignal   = syscall.SIGUSR2

	// senderLifetime ends senders that hang. Until then, they wait as long as the kernel does.
	senderLifetime = 2 * check.Timeout

	// warmupMessages is how many messages arrive before the fault starts.
	warmupMessages = 50

	// A pool's call times out if it exceeds both of these limits, not counting a pause. In a queue that is served
	// in order, a call waits for one round of the pool's calls, so a slow machine alone never causes a timeout.
	poolTimeout   = 5 * time.Second
	maxPoolRounds = 4
)

var (
	errAbandoned   = errors.New("the client timed out and closed its connection")
	errUnreachable = errors.New("the proxy could not connect to the destination")
)

// messageWorkload is a kind of client that sends numbered messages.
type messageWorkload struct {
	name string
	to   service
	// starts is before, during or after.
	starts phase
	// abandons means that the clients give up on requests, which then don't have to arrive.
	abandons bool
	send     func(*sender)
}

// senderJob is the argument of the senders' process.
type senderJob struct {
	// Label distinguishes the senders of one site, in file names and in the inbox.
	Label string
	// Overload names the overload whose workloads run. Without one, faultMessages run at Interval.
	Overload string
	Interval time.Duration
	// Addresses has the host and port for each service name.
	Addresses  map[string]string
	User       int
	ReportFile string
}

// overload returns the job's workloads as an overload.
func (job senderJob) overload() overload {
	all := overloads()
	if i := slices.IndexFunc(all, func(o overload) bool { return o.name == job.Overload }); i >= 0 {
		return all[i]
	}
	return overload{workloads: faultMessages(job.Interval)}
}

// inboxName is the name under which the application records a workload's messages.
func inboxName(label string, w messageWorkload) string { return label + " " + w.name }

// sendReport is what a workload's senders have seen. Messages are numbered from zero.
type sendReport struct {
	Sent   int
	Errors map[int]string
	// FailedAt has the monotonic time of each error.
	FailedAt map[int]int64
}

// senderProcess is the test's handle on the senders.
type senderProcess struct {
	*machines.Process
	label, reportFile string
	workloads         []messageWorkload
}

func (s *site) startSenders(job senderJob, routes map[service]route) *senderProcess {
	name := job.Label + "-senders"
	job.ReportFile = s.caller.Machine.Path(name + ".json")
	job.Addresses = map[string]string{}
	for to, via := range routes {
		job.Addresses[to.name] = fmt.Sprint(via.address, ":", to.port)
		job.User = via.user
	}

	process := s.caller.Machine.Start(name, check.Must(os.Executable()), senderArgument, string(check.Must(json.Marshal(job))))
	return &senderProcess{Process: process, label: job.Label, reportFile: job.ReportFile, workloads: job.overload().workloads}
}

func (p *senderProcess) arrivalsOf(w messageWorkload, received map[string]arrivals) arrivals {
	return received[inboxName(p.label, w)]
}

// awaitReports returns the reports by workload, once everything is sent.
func (p *senderProcess) awaitReports(t *testing.T) (reports map[string]*sendReport) {
	t.Helper()

	check.Within(t, senderLifetime+check.Timeout, "the senders finish", func() string {
		if !p.Running() {
			t.Fatalf("the senders exited: %v", p.Err())
		}
		if err := json.Unmarshal(check.Must(os.ReadFile(p.reportFile)), &reports); err != nil {
			return "their report is incomplete"
		}
		return ""
	})
	return reports
}

// runSenders runs a senderJob, writes the reports, and then keeps the remaining connections open until the process is killed.
func runSenders(argument string) {
	var job senderJob
	if err := json.Unmarshal([]byte(argument), &job); err != nil {
		panic(err)
	}

	reportFile := check.Must(os.Create(job.ReportFile))
	if err := syscall.Setuid(job.User); err != nil {
		panic(err)
	}

	// Changing the user clears the signal that ends this process with the test, so it needs its own limit.
	time.AfterFunc(2*senderLifetime, func() { panic("the test didn't stop the senders") })

	selected := job.overload()
	injected, healed := closedOnSignal(injectedSignal), closedOnSignal(healedSignal)
	dialer := net.Dialer{KeepAlive: -1, Deadline: time.Now().Add(senderLifetime)}

	var resumedAt atomic.Int64
	if !selected.throttled {
		resumedAt.Store(math.MaxInt64)
		go func() {
			<-healed
			resumedAt.Store(monotonicNow())
		}()
	}

	reports := map[string]*sendReport{}
	var running sync.WaitGroup
	for _, w := range selected.workloads {
		s := &sender{
			workload: w, address: job.Addresses[w.to.name], dialer: dialer, injected: injected, healed: healed, resumedAt: &resumedAt,
			label: job.Label, report: sendReport{Errors: map[int]string{}, FailedAt: map[int]int64{}},
		}
		reports[w.name] = &s.report

		running.Go(func() {
			if w.starts != before {
				<-injected
			}
			if w.starts == after {
				<-healed
			}
			w.send(s)
		})
	}
	running.Wait()

	if err := json.NewEncoder(reportFile).Encode(reports); err != nil {
		panic(err)
	}
	select {}
}

func closedOnSignal(which os.Signal) <-chan struct{} {
	ctx, _ := signal.NotifyContext(context.Background(), which)
	return ctx.Done()
}

// sender is the environment of a messageWorkload.
type sender struct {
	workload messageWorkload
	label    string
	address  string
	dialer   net.Dialer
	// injected and healed are closed when the fault has started, and when it has ended.
	injected, healed <-chan struct{}
	// resumedAt is the monotonic time at which a pause ended. It is in the future until then, and zero without a pause.
	resumedAt *atomic.Int64

	mu     sync.Mutex
	report sendReport
}

// send calls deliver with the operation that records the next message, and notes the outcome.
func (s *sender) send(deliver func(operation string) error) {
	s.mu.Lock()
	number := s.report.Sent
	s.report.Sent++
	s.mu.Unlock()

	err := deliver(fmt.Sprintf("record/%s/%d", inboxName(s.label, s.workload), number))
	if err == nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.report.Errors[number] = err.Error()
	s.report.FailedAt[number] = monotonicNow()
}

func (s *sender) dial() (net.Conn, error) {
	conn, err := s.dialer.Dial("tcp4", s.address)
	if err != nil {
		return nil, err
	}
	return conn, conn.SetDeadline(s.dialer.Deadline)
}

// sendOneWay connects, sends, lingers and closes, as Graphite and syslog clients do. The application doesn't respond.
func (s *sender) sendOneWay(linger time.Duration) {
	s.send(func(operation string) error {
		conn, err := s.dial()
		if err != nil {
			return err
		}

		if linger == 0 {
			cork(conn)
		}

		_, err = fmt.Fprintf(conn, "commands\n%s\n", operation)
		time.Sleep(linger)
		return errors.Join(err, conn.Close())
	})
}

// cork makes the kernel send a short message together with the FIN. Otherwise, a sender that is descheduled before it closes
// would look like a client that gave up waiting for a response.
func cork(conn net.Conn) {
	tcp, _ := conn.(*net.TCPConn)
	_ = check.Must(tcp.SyscallConn()).Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_CORK, 1) // this can't fail on an open TCP socket
	})
}

// sendUntilInjected sends one-way messages until the fault has started, so that it can catch one in flight.
func sendUntilInjected(interval time.Duration) func(*sender) {
	return func(s *sender) { repeatUntil(s.injected, interval, func() { s.sendOneWay(0) }) }
}

// sendUntilHealed sends one-way messages until the fault has ended.
func sendUntilHealed(interval time.Duration) func(*sender) {
	return func(s *sender) { repeatUntil(s.healed, interval, func() { s.sendOneWay(0) }) }
}

// abandonRequests sends requests with short timeouts until the fault has ended, as a Redis or Memcached client does.
func abandonRequests(interval time.Duration) func(*sender) {
	timeouts := []time.Duration{20 * time.Millisecond, 50 * time.Millisecond, 100 * time.Millisecond, 200 * time.Millisecond}

	return func(s *sender) {
		s.dialer.Timeout = slices.Max(timeouts)

		sent := 0
		repeatUntil(s.healed, interval, func() {
			s.send(func(operation string) error { return s.callWithin(timeouts[sent%len(timeouts)], operation) })
			sent++
		})
	}
}

// repeatUntil calls step at least once, and then after each interval until stop is closed.
func repeatUntil(stop <-chan struct{}, interval time.Duration, step func()) {
	for {
		step()
		select {
		case <-stop:
			return
		case <-time.After(interval):
		}
	}
}

// sendSteadily sends one message after another, at 1,000 per second. The count starts with the fault.
func sendSteadily(count int) func(*sender) {
	return func(s *sender) {
		for !isClosed(s.injected) {
			s.sendOneWay(0)
			time.Sleep(time.Millisecond)
		}

		start := time.Now()
		for i := range count {
			time.Sleep(time.Duration(i)*time.Millisecond - time.Since(start))
			s.sendOneWay(0)
		}
	}
}

// sendAtOnce starts many one-way senders at the same time.
func sendAtOnce(count int, linger time.Duration) func(*sender) {
	return func(s *sender) {
		var senders sync.WaitGroup
		for range count {
			senders.Go(func() { s.sendOneWay(linger) })
		}
		senders.Wait()
	}
}

// stayConnected sends messages on one connection until the fault has ended, and never closes it.
func stayConnected(s *sender) {
	conn, err := s.dial()
	if err == nil {
		_, err = io.WriteString(conn, "commands\n")

		// This also keeps the garbage collector from closing the connection.
		time.AfterFunc(2*senderLifetime, func() { _ = conn.Close() })
	}

	for more := true; more; more = err == nil && !isClosed(s.healed) {
		time.Sleep(20 * time.Millisecond)
		s.send(func(operation string) error {
			if err == nil {
				_, err = fmt.Fprintln(conn, operation)
			}
			return err
		})
	}
}

// fixedPool runs workers that make one call after another, each on a new connection.
// They continue after the fault for long enough that an overtaken call times out.
func fixedPool(workers int64) func(*sender) {
	return func(s *sender) {
		var served, startedAfterFault atomic.Int64

		timedCall := func(operation string) error {
			start, servedBefore := monotonicNow(), served.Load()
			if err := s.call(operation); err != nil {
				time.Sleep(time.Second) // a worker backs off after a failure
				return err
			}

			others := served.Add(1) - 1 - servedBefore
			waited := time.Duration(monotonicNow() - max(start, s.resumedAt.Load()))
			if waited > poolTimeout && others > maxPoolRounds*workers {
				return fmt.Errorf("timed out: the call waited %.1f s, while the pool's %d workers finished %d others", waited.Seconds(), workers, others)
			}
			return nil
		}

		var pool sync.WaitGroup
		for range workers {
			pool.Go(func() {
				for !isClosed(s.healed) || startedAfterFault.Add(1) <= (maxPoolRounds+1)*workers {
					s.send(timedCall)
				}
			})
		}
		pool.Wait()
	}
}

// call runs an operation on a new connection, and waits for the response.
func (s *sender) call(operation string) error { return s.callWithin(senderLifetime, operation) }

// callWithin is like call, but returns errAbandoned if the response takes longer than timeout.
func (s *sender) callWithin(timeout time.Duration, operation string) error {
	conn, err := s.dial()
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // the response decides the outcome

	readResponse, err := s.writeRequest(conn, operation)
	if err != nil {
		return err
	}

	// The timeout starts after the write, so that a slow client never looks like a one-way sender.
	if err := conn.SetReadDeadline(time.Now().Add(min(timeout, time.Until(s.dialer.Deadline)))); err != nil {
		return err
	}

	err = readResponse()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return errAbandoned
	}
	return err
}

// writeRequest sends an operation in the service's protocol, and returns the function that checks its response.
func (s *sender) writeRequest(conn net.Conn, operation string) (readResponse func() error, err error) {
	if s.workload.to.wire == wireTCP {
		_, err := fmt.Fprintf(conn, "commands\n%s\necho\n", operation)
		return func() error { return expectNext(conn, greeting) }, err
	}

	request := &http.Request{Method: http.MethodPost, URL: &url.URL{Host: "app", Path: "/" + operation}}
	return func() error {
		response, err := http.ReadResponse(bufio.NewReader(conn), request)
		if err != nil {
			return err
		}
		defer response.Body.Close() //nolint:errcheck // only the status matters

		if response.Header.Get("Mesh-Error") == "connect-failed" {
			return errUnreachable
		}

		if response.StatusCode != http.StatusOK {
			return fmt.Errorf("status %d, mesh-error %q", response.StatusCode, response.Header.Get("Mesh-Error"))
		}
		return nil
	}, request.Write(conn)
}
