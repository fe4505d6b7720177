package meshproxy

import (
	"os/exec"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOnlyTheServingProcessEndsTheFirst(t *testing.T) {
	t.Parallel()

	child := exec.CommandContext(t.Context(), "cat")
	input := check.Must(child.StdinPipe())
	check.NoError(t, child.Start())
	pid := child.Process.Pid

	reused := &respawner{pids: map[int]bool{}, codes: map[int]int{pid: 0}, over: make(chan struct{})}
	reused.setServing(pid)

	if reused.done || !reused.pids[pid] {
		t.Error("a running successor was mistaken for an earlier process with its PID")
	}

	check.NoError(t, input.Close())
	check.NoError(t, child.Wait())

	early := &respawner{pids: map[int]bool{}, codes: map[int]int{pid: 2}, over: make(chan struct{})}
	early.setServing(pid)

	if !early.done || early.code != 2 {
		t.Errorf("a successor exited before it was known to serve: got done %t and code %d, want its code 2", early.done, early.code)
	}
}
