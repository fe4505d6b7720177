package notify

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"unsafe"

	"golang.org/x/sys/windows"
	"golang.org/x/sys/windows/svc"
	"golang.org/x/sys/windows/svc/eventlog"
)

const (
	// stopHint is how many milliseconds the service manager is told to wait for shutdown. It is longer than a drain.
	stopHint = 40_000
	// maxEvent is below the event log's limit for one message.
	maxEvent = 16 << 10
	eventID  = 1
	// serviceVariable is set in a process that runs as a service.
	serviceVariable = "MESH_WINDOWS_SERVICE"
)

// AsService calls run and returns its exit code. If the service manager started the process, stop is closed when the service
// should stop, and standard error goes to the event log.
func AsService(name string, run func(stop <-chan struct{}) int) int {
	if !startedByManager() {
		return run(nil)
	}
	s := &service{name: name, run: run}
	if err := svc.Run(name, s); err != nil {
		fmt.Fprintf(os.Stderr, "%s: connect to the service manager: %v\n", name, err)
		return 1
	}
	return s.code
}

// startedByManager is like svc.IsWindowsService, but doesn't require session 0, which fails in containers.
func startedByManager() bool {
	all, err := windows.CreateToolhelp32Snapshot(windows.TH32CS_SNAPPROCESS, 0)
	if err != nil {
		return false
	}
	defer windows.CloseHandle(all) //nolint:errcheck // only read
	parent, process := os.Getppid(), windows.ProcessEntry32{Size: uint32(unsafe.Sizeof(windows.ProcessEntry32{}))}
	for err = windows.Process32First(all, &process); err == nil; err = windows.Process32Next(all, &process) {
		if int(process.ProcessID) == parent {
			return strings.EqualFold(windows.UTF16ToString(process.ExeFile[:]), "services.exe")
		}
	}
	return false
}

func isService(env func(string) string) bool { return env(serviceVariable) != "" }

// MachineStopping reports whether the service manager has told this service that Windows is shutting down.
func MachineStopping(context.Context) bool { return shutdownAnnounced() }

type service struct {
	name string
	run  func(<-chan struct{}) int
	code int
}

// Execute implements svc.Handler.
func (s *service) Execute(_ []string, requests <-chan svc.ChangeRequest, status chan<- svc.Status) (ownCode bool, code uint32) {
	defer logToEvents(s.name)()
	_ = os.Setenv(serviceVariable, s.name) // both are valid
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	ended := make(chan int)
	go func() { ended <- s.run(ctx.Done()) }()
	status <- svc.Status{State: svc.Running, Accepts: svc.Accepted(acceptedControls(s.name))}
	for {
		select {
		case s.code = <-ended:
			return s.code != 0, uint32(s.code) //nolint:gosec // a small number
		case r := <-requests:
			if handleControl(uint32(r.Cmd)) {
				stop()
				r.CurrentStatus = svc.Status{State: svc.StopPending, WaitHint: stopHint}
			}
			status <- r.CurrentStatus
		}
	}
}

// logToEvents writes each line of standard error to the event log until flush is called.
func logToEvents(source string) (flush func()) {
	// This fails if the source already exists. Without a source, Event Viewer shows each event with a warning.
	_ = eventlog.InstallAsEventCreate(source, eventlog.Error|eventlog.Warning|eventlog.Info)
	events, err := eventlog.Open(source)
	if err != nil {
		return func() {}
	}
	lines, stderr, err := os.Pipe()
	if err != nil {
		return func() {}
	}
	os.Stderr = stderr
	done := make(chan struct{})
	go func() {
		defer close(done)
		for in := bufio.NewReaderSize(lines, maxEvent); ; {
			line, _, err := in.ReadLine()
			if err != nil {
				return
			}
			report := events.Error // also for fatal messages, which have no level
			if _, level, ok := bytes.Cut(line, []byte(" level=")); bytes.HasPrefix(level, []byte("WARN")) {
				report = events.Warning
			} else if ok && !bytes.HasPrefix(level, []byte("ERROR")) {
				report = events.Info
			}
			_ = report(eventID, string(line)) // there is nowhere else to report it
		}
	}()
	return func() {
		_ = stderr.Close()
		<-done
	}
}

// Keep does nothing: the service manager holds no sockets.
func Keep(syscall.Conn) error { return nil }

// Kept returns no sockets.
func Kept() []*os.File { return nil }
