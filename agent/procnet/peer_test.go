package procnet_test

import (
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/procnet"
)

func TestPeerEndsWithItsProcess(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close() //nolint:errcheck // the test's
	curl := exec.CommandContext(t.Context(), "curl", "--unix-socket", socket, "http://localhost/")
	if err := errors.Join(curl.Start(), l.SetDeadline(time.Now().Add(30*time.Second))); err != nil {
		t.Fatal(err)
	}
	conn, err := l.AcceptUnix()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close() //nolint:errcheck // the test's
	peer, err := procnet.PeerOf(conn)
	if err != nil {
		t.Fatal(err)
	}
	defer peer.Close()
	kernels := map[string]*procnet.Peer{"this kernel": peer, "an old kernel": peer.WithoutHandle()}
	for name, p := range kernels {
		if got, err := p.Process(); err != nil || got.PID != curl.Process.Pid || filepath.Base(got.Path) != "curl" || len(got.Cgroups) == 0 {
			t.Errorf("%s: %#v, %v", name, got, err)
		}
	}
	other := peer.WithoutHandle()
	other.User++
	if got, err := other.Process(); !errors.Is(err, procnet.ErrEnded) {
		t.Errorf("the ID went to another user before the accept: %v, %v", got, err)
	}
	_ = curl.Process.Kill()
	_ = curl.Wait()
	for name, p := range kernels {
		for _, pid := range []int{curl.Process.Pid, os.Getppid()} {
			p.Renumber(pid)
			if got, err := p.Process(); !errors.Is(err, procnet.ErrEnded) || got.Path != "" {
				t.Errorf("%s, after its end, as process %d: %#v, %v", name, pid, got, err)
			}
		}
	}
}
