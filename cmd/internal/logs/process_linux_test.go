package logs_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/tests/testutil/check"
)

const roleVariable = "LOGS_TEST_ROLE"

// TestMain lets the test binary act as a daemon or a command, because signals and standard streams belong to a process.
func TestMain(m *testing.M) {
	role := os.Getenv(roleVariable)
	if role == "" {
		os.Exit(m.Run())
	}

	output := logs.NewOutput(os.Stderr, os.Getenv, "meshd")
	if role == "daemon" {
		output.Start()
	}

	output.Failure(errors.New("bad configuration"))
	output.Flush(check.Timeout)
	fmt.Println("access log")

	if exec.Command("sh", "-c", "kill -PIPE $$").Run() == nil {
		os.Exit(1) // the child ignores SIGPIPE
	}

	os.Exit(78)
}

// runAs runs the test binary in a role, and returns how it exited. It closes stream.
func runAs(t *testing.T, role string, stream *os.File, journalStream string) string {
	t.Helper()

	cmd := exec.CommandContext(t.Context(), check.Must(os.Executable()))
	cmd.Env = append(os.Environ(), roleVariable+"="+role, "JOURNAL_STREAM="+journalStream)
	cmd.Stdout, cmd.Stderr = stream, stream

	result := cmd.Run()
	check.NoError(t, stream.Close())

	return fmt.Sprint(result)
}

func TestClosedPipe(t *testing.T) {
	for role, want := range map[string]string{"daemon": "exit status 78", "command": "signal: broken pipe"} {
		reader, writer, err := os.Pipe()
		check.NoError(t, err)
		check.NoError(t, reader.Close())

		if got := runAs(t, role, writer, ""); got != want {
			t.Errorf("%s: got %s, want %s", role, got, want)
		}
	}
}

func TestReconnect(t *testing.T) {
	address := &net.UnixAddr{Name: filepath.Join(t.TempDir(), "stdout")}
	journald := check.Must(net.ListenUnix("unix", address))

	conn := check.Must(net.DialUnix("unix", nil, address))
	stream := check.Must(conn.File())
	check.NoError(t, conn.Close())
	check.NoError(t, journald.Close())

	restarted := check.Must(net.ListenUnix("unix", address))
	defer func() { _ = restarted.Close() }()

	device, inode := system.Inode(check.Must(stream.Stat()))
	if got := runAs(t, "daemon", stream, fmt.Sprintf("%d:%d", device, inode)); got != "exit status 78" {
		t.Fatal(got)
	}

	check.NoError(t, restarted.SetDeadline(time.Now().Add(check.Timeout)))
	accepted := check.Must(restarted.Accept())
	defer func() { _ = accepted.Close() }()

	const want = "meshd\n\n6\n1\n0\n0\n0\n<3>meshd: bad configuration\naccess log\n"
	if got := string(check.Must(io.ReadAll(accepted))); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
