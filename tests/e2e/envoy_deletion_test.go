//go:build integration

package e2e_test

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/envoytest"
)

func TestEnvoyKeepsSessionsWhenAnUnrelatedNodeIsDeleted(t *testing.T) {
	t.Parallel()

	p := newSides(t)
	p.join("vm-c", "batch").define("batch.hcl", `service "batch" { port = 8030 }`)
	check.Eventually(t, "batch has a certificate", func() bool {
		return strings.Contains(p.meshctl(0, "ca", "leaves", "-o", "json").Stdout, "/svc/batch")
	})
	p.meshctl(0, "intention", "allow", "right", "left", "--wait")
	p.right.answers("200", "http://127.0.0.1:9180/")

	session := p.right.connect("127.0.0.1:9182")
	echo := func() {
		t.Helper()
		check.Must(io.WriteString(session, "a"))

		if _, err := io.ReadFull(session, make([]byte, 1)); err != nil {
			t.Fatalf("the session was closed: %v", err)
		}
	}

	echo()
	p.meshctl(0, "nodes", "remove", "vm-c")
	p.meshctl(0, "intention", "allow", "left", "left", "--wait") // Envoy then has the revocation too
	time.Sleep(2 * envoytest.Drain)
	echo()
}
