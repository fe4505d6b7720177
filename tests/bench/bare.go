package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/conformance/rig"
)

// emptyName is the least that a server in Go can be: emptySource.
const emptyName = "empty Go program"

const emptySource = `package main

import (
	"os"
	"os/signal"
	"syscall"
)

func main() {
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	<-stop
}
`

// startBare starts each mesh-proxy without an agent and so without a plan, and the empty program. Their lanes carry nothing.
func (f *field) startBare(ctx context.Context) (lanes []lane, err error) {
	for _, c := range []struct{ name, program string }{{meshName, f.options.mesh}, {versusName, f.options.versus}} {
		if !f.options.takes(c.name) || c.program == "" {
			continue
		}
		metrics, err := freePort()
		if err != nil {
			return lanes, err
		}
		pid, err := f.started(rig.Start(c.program, []string{
			"--feed", f.path("no-agent"), "--id", "bare", "--state", f.path("bare-" + c.name), "--metrics", metrics,
		}, rig.Options{}))
		if err != nil {
			return lanes, err
		}
		starting, cancel := context.WithTimeout(ctx, startTimeout)
		err = harness.Retry(starting, f.alive, func() error { _, err := load.Scrape(starting, "http://"+metrics+"/metrics", ""); return err })
		if cancel(); err != nil {
			return lanes, err
		}
		lanes = append(lanes, lane{name: c.name, parts: []part{{role: bareRole, pids: []int{pid}}}})
	}
	program := f.path("empty")
	if err := os.WriteFile(program+".go", []byte(emptySource), 0o600); err != nil {
		return lanes, err
	}
	if out, err := exec.CommandContext(ctx, "go", "build", "-o", program, program+".go").CombinedOutput(); err != nil {
		return lanes, fmt.Errorf("build the %s: %w: %s", emptyName, err, out)
	}
	pid, err := f.started(rig.Start(program, nil, rig.Options{}))
	if err != nil {
		return lanes, err
	}
	return append(lanes, lane{name: emptyName, parts: []part{{role: bareRole, pids: []int{pid}}}}), nil
}

// bareRole is that of a process without a configuration.
const bareRole = "bare"
