//go:build integration && linux

package capture

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
)

func TestTransientFailureKeepsSavedRules(t *testing.T) {
	for name, failure := range map[string]string{
		"killed":               "kill -KILL $$",
		"out of memory":        "exit 2",
		"kernel out of memory": "echo 'Error: Could not process rule: Cannot allocate memory' >&2; exit 1",
	} {
		t.Run(name, func(t *testing.T) {
			r := newReloadRig(t)
			r.wrapNft(fmt.Sprintf(`if [ ! -e %s/recovered ] && grep -q "set ids" $input; then %s; fi; exec $nft "$@"`, r.dir, failure))
			r.shell(`printf '#!/bin/sh\nkill -KILL $$\n' >systemctl; chmod +x systemctl`)

			job := catalog.Definition{Name: "job", Workload: catalog.Workload{ExactUnit: "job.service"}}
			match := Match{Unit: true, Cgroup: "/batch.slice/job.service"}
			saved := &Rules{Ranges: r.rules.Ranges, Callers: []Caller{{Service: job.Ref(), Match: match, Port: 15100}}}

			dir, err := statedir.Open(r.dir + "/state")
			r.must(err)
			r.must(state{Mode: On, Networks: map[string]*Rules{"": saved}}.write(dir))

			inputs := Inputs{
				Config:   Config{ExcludeUsers: []string{"0"}}, // an unknown user must not count as root
				Services: &source.Snapshot{Services: []source.Service{{Definition: job}}},
			}
			m := Open(Agent{Log: slog.New(slog.DiscardHandler), Dir: dir, Inputs: func() Inputs { return inputs }})

			for _, failing := range []bool{true, false} {
				m.Update(t.Context())
				m.show()

				if callers := m.Rules()[0].Callers; len(callers) != 1 || callers[0].Match != match {
					t.Errorf("failing = %t: callers = %+v, want %+v", failing, callers, match)
				}

				if problems := fmt.Sprint(m.Status().Problems); strings.Contains(problems, "nft: did not finish") != failing {
					t.Errorf("failing = %t: problems = %s", failing, problems)
				}

				r.shell("touch recovered")
			}
		})
	}
}

func TestTimeoutIsTransient(t *testing.T) {
	newReloadRig(t).wrapNft("exec sleep 60")

	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()

	if err := probeUnits(ctx); !IsTransient(err) {
		t.Errorf("error = %v, want a transient one", err)
	}
}

func TestProbesWithoutDescriptors(t *testing.T) {
	r := newReloadRig(t)

	var limit unix.Rlimit
	r.must(unix.Getrlimit(unix.RLIMIT_NOFILE, &limit))
	r.must(unix.Setrlimit(unix.RLIMIT_NOFILE, &unix.Rlimit{Max: limit.Max}))

	var f facts
	f.refresh()
	_, lookupErr := netns.At("/proc/self/ns/net")
	_, unmountedErr := netns.At(r.dir)

	r.must(unix.Setrlimit(unix.RLIMIT_NOFILE, &limit))

	if f.failure == nil || !f.at.IsZero() {
		t.Errorf("the failed scan for sshd was accepted: failure %v, cached at %v", f.failure, f.at)
	}

	if lookupErr != nil || !errors.Is(unmountedErr, netns.ErrGone) {
		t.Errorf("got %v for a namespace and %v for an ordinary path", lookupErr, unmountedErr)
	}
}

func TestBrokenSecondNftIsNotTransient(t *testing.T) {
	r := newReloadRig(t)
	r.shell(`printf '#!/bin/sh\nexec /uninstalled/nft\n' >nft; chmod +x nft`)
	t.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:"+r.dir)

	r.must(new(Manager).AuxiliaryTable("meshd_observe").Load(t.Context(), ""))

	if !hasTable("meshd_observe") {
		t.Error("the ordinary table was not loaded")
	}
}

func TestOffInterruptsHungNft(t *testing.T) {
	r := newBootRig(t)
	r.must(r.rules.loadBootRules(r.rules.bootPorts()))
	r.shell("mkfifo nft.started")
	r.wrapNft(`echo >"$0.started"; exec sleep 600`)

	rigNetwork, err := os.Open("/proc/thread-self/ns/net")
	r.must(err)
	t.Cleanup(func() { _ = rigNetwork.Close() })

	m := Open(Agent{Log: slog.New(slog.DiscardHandler), Dir: r.saveBeforeBoot(On), Await: func(context.Context) error { return nil }})

	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()

	var stepping sync.WaitGroup
	stepping.Go(func() {
		runtime.LockOSThread() // the thread exits with the goroutine

		if err := unix.Setns(int(rigNetwork.Fd()), unix.CLONE_NEWNET); err != nil {
			t.Error(err)
			return
		}

		m.step(ctx)
	})
	defer stepping.Wait()

	r.shell("timeout 30 cat nft.started")
	r.must(m.Off(t.Context()))

	if ctx.Err() != nil || hasTable(tableName) {
		t.Errorf("waited for nft to time out: %t, table still loaded: %t", ctx.Err() != nil, hasTable(tableName))
	}
}

func TestTransientFailureKeepsInheritedStandby(t *testing.T) {
	r := newReloadRig(t)
	r.reconcile(0)

	r.network = &network{rules: r.rules, standby: &standby{Handover: r.network.standby.Handover, source: tableName, host: true}}
	r.wrapNft(`grep -q owner $input && kill -KILL $$; exec $nft "$@"`)
	r.reconcile(0)

	r.shell("nft flush ruleset")
	r.wantProtected(true, "after a flush")
}

func TestTransientFailureKeepsRoutesAndFeatures(t *testing.T) {
	r := newReloadRig(t)
	r.reconcile(0)
	r.wrapNft(`grep -q "udp sport set" $input && kill -KILL $$; exec $nft "$@"`)

	changed := *r.rules
	changed.ExcludedAddresses = nil

	if _, err := r.network.keepWithStandby(t.Context(), &changed, 0); !IsTransient(err) {
		t.Errorf("error = %v, want a transient one", err)
	}

	r.openSession()
	r.wantProtected(true, "after a failed load")
}

func TestCgroupLevelProbe(t *testing.T) {
	if _, err := os.Stat(cgroupFolder("/cgroup.type")); err == nil {
		t.Skip("requires the machine's cgroup namespace")
	}

	r := newReloadRig(t)
	probeTable := new(Manager).AuxiliaryTable(levelProbeTable)

	// Outside a cgroup namespace, every kernel counts as the older ones do inside one.
	if err := probeCgroupLevels(t.Context(), probeTable); !errors.Is(err, errCgroupLevels) {
		t.Errorf("error = %v, want %v", err, errCgroupLevels)
	}

	// The newer ones add the namespace's depth.
	r.wrapNft(fmt.Sprintf(`sed "s/level 0/level 1/" $input >%[1]s/deeper; exec $nft "$@" <%[1]s/deeper`, r.dir))
	r.must(probeCgroupLevels(t.Context(), probeTable))

	if probeTable.Loaded() {
		t.Error("the probe left its table behind")
	}
}

func TestDocumentedLoopOverTables(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	r.reconcile(0)

	observe := new(Manager).AuxiliaryTable("meshd_observe")
	r.must(observe.Load(t.Context(), ""))
	defer observe.disown()

	page, err := os.ReadFile("../../docs/guide/capture.md")
	r.must(err)

	_, section, _ := strings.Cut(string(page), "### Scripts that loop over tables")
	_, snippet, _ := strings.Cut(section, "```sh\n")
	snippet, _, _ = strings.Cut(snippet, "```")

	if listed := r.shell(snippet); !strings.Contains(listed, "table inet meshd {") {
		t.Errorf("the loop printed %q, want the ordinary table", listed)
	}
}
