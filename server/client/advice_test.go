//go:build integration

package client_test

import (
	"os/exec"
	"testing"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

func TestAdviceIsSafeToPaste(t *testing.T) {
	t.Parallel()
	for _, path := range []string{"/plain", "/it's", "/$(true)", "/`true`", "/$metadata", "/'$(true)'", `/"\`} {
		rule := intentions.Rule{Action: intentions.Allow, Methods: []string{"GET"}, Path: path}
		out, err := exec.CommandContext(t.Context(), "sh", "-c", "printf '%s|'"+client.HTTPFlag(rule)).Output()
		if want := "--http|" + rule.HTTP() + "|"; err != nil || string(out) != want {
			t.Errorf("the shell reads %q, %v; want %q", out, err, want)
		}
	}
}
