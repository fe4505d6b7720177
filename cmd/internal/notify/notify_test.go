package notify_test

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/cmd/internal/notify"
	"github.com/meshd/meshd/tests/testutil/check"
)

// manager listens as a service manager does, and sets the environment that it would pass.
func manager(t *testing.T, name string) *net.UnixConn {
	t.Helper()
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Net: "unixgram", Name: strings.Replace(name, "@", "\x00", 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	t.Setenv("NOTIFY_SOCKET", name)
	t.Setenv("WATCHDOG_USEC", "30000")
	t.Setenv("WATCHDOG_PID", strconv.Itoa(os.Getppid())) // as after a hot restart
	return conn
}

func receive(t *testing.T, conn *net.UnixConn) string {
	t.Helper()
	if err := conn.SetReadDeadline(time.Now().Add(check.Timeout)); err != nil {
		t.Fatal(err)
	}
	message := make([]byte, 4096)
	n, err := conn.Read(message)
	if err != nil {
		t.Fatal(err)
	}
	return string(message[:n])
}

func TestSend(t *testing.T) {
	for _, name := range []string{filepath.Join(t.TempDir(), "notify"), "@meshd-notify-test"} {
		conn := manager(t, name)
		if err := notify.Send(notify.Ready, notify.Status("serving\nwell")); err != nil {
			t.Fatal(err)
		}
		if got := receive(t, conn); got != "READY=1\nSTATUS=serving well" {
			t.Errorf("%s: %q", name, got)
		}
		if err := notify.Send(notify.Reloading()); err != nil {
			t.Fatal(err)
		}
		if got := receive(t, conn); !strings.HasPrefix(got, "RELOADING=1\nMONOTONIC_USEC=") || strings.HasSuffix(got, "=0\n") {
			t.Errorf("%s: %q", name, got)
		}
	}
	t.Setenv("NOTIFY_SOCKET", "")
	if err := errors.Join(notify.Send(notify.Ready), notify.Watch(t.Context(), nil)); err != nil {
		t.Error(err)
	}
	t.Setenv("NOTIFY_SOCKET", filepath.Join(t.TempDir(), "gone"))
	if err := notify.Send(notify.Stopping); err == nil {
		t.Error("nobody listens, and there is no error")
	}
}

// A mistake in a file and a crash end differently for a service manager, which would
// else have to leave both down or try both again. By hand it is 2, as everywhere.
func TestBadConfig(t *testing.T) {
	t.Parallel()
	self := strconv.Itoa(os.Getpid())
	for _, row := range []struct {
		name string
		env  map[string]string
		want int
	}{
		{"by hand", nil, 2},
		{"a unit's main process", map[string]string{"NOTIFY_SOCKET": "/run/x", "SYSTEMD_EXEC_PID": self}, 78},
		{"before systemd 248", map[string]string{"NOTIFY_SOCKET": "/run/x"}, 78},
		{"a shell in a unit", map[string]string{"NOTIFY_SOCKET": "/run/x", "SYSTEMD_EXEC_PID": self + "0"}, 2},
	} {
		if got := notify.BadConfig(func(key string) string { return row.env[key] }, 2); got != row.want {
			t.Errorf("%s: %d, want %d", row.name, got, row.want)
		}
	}
}

// The manager hears nothing while the process does not answer itself.
func TestWatch(t *testing.T) {
	conn := manager(t, filepath.Join(t.TempDir(), "notify"))
	ctx, cancel := context.WithCancel(t.Context())
	healthy := make(chan error, 100)
	healthy <- nil
	healthy <- errors.New("stuck")
	done := make(chan error, 1)
	go func() {
		done <- notify.Watch(ctx, func(ctx context.Context) error {
			select {
			case err := <-healthy:
				return err
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	}()
	for _, want := range []string{"WATCHDOG=1", "STATUS=not responding: stuck", "STATUS=not responding: context deadline exceeded"} {
		if got := receive(t, conn); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
}
