//go:build integration

package e2e_test

import "testing"

// TestLeavingEndsCapture: the command says that it opens the protected ports.
func TestLeavingEndsCapture(t *testing.T) {
	t.Parallel()
	r := newCaptureRig(t)
	r.start()
	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "exit 0")
	captureHas(t, r.ctl("node", "leave"), "leaving turns capture off", "exit 0")
}
