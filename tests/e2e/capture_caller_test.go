//go:build integration

package e2e_test

import (
	"bufio"
	"io"
	"net"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// callerAddress checks that an application on the capturing host sees the address of the host that calls it.
func (r *captureRig) callerAddress() {
	listener := r.near.Listen("127.0.0.1:6379")
	go func() {
		for {
			c, err := listener.Accept()
			if err != nil {
				return
			}
			host, _, _ := net.SplitHostPort(c.RemoteAddr().String())
			_, _ = io.WriteString(c, "<"+host+">")
			_, _ = io.Copy(io.Discard, c)
			_ = c.Close()
		}
	}()
	r.near.define("bench.hcl", "service \"bench\" {\n port = 6379\n protocol = \"tcp\"\n preserve_caller_address = true\n}\n")
	r.far.define("multi.hcl", "service \"multi\" {\n upstream \"bench\" { local_port = 16379 }\n}\n")
	r.meshctl(0, "intention", "allow", "multi", "bench")
	captureSays(r.t, "<"+r.far.Address+">", func() string {
		c, err := r.far.Dial("127.0.0.1:16379")
		if err != nil {
			return err.Error()
		}
		defer func() { _ = c.Close() }()
		_ = c.SetDeadline(time.Now().Add(check.Timeout))
		seen, _ := bufio.NewReader(c).ReadString('>')

		// The open session came through the mesh, so the plan must not list it as a direct connection.
		plan := strings.Join(strings.Fields(r.ctl("capture", "plan")), " ")
		if strings.Contains(plan, r.far.Address+" 127.0.0.1:6379") {
			return plan
		}

		return seen
	})
}
