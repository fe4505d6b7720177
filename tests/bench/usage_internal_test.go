package main

import (
	"os"
	"os/exec"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

func TestUsageSkipsAChildThatHasExited(t *testing.T) {
	child := exec.Command("true")
	check.NoError(t, child.Run())

	used, err := cpuOfSurvivors([]int{child.Process.Pid, os.Getpid()})
	if err != nil || used <= 0 {
		t.Errorf("got %s and error %v, want this process's CPU time", used, err)
	}
}
