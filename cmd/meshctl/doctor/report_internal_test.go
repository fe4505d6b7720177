package doctor

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

func TestReportShowsProblemsFirst(t *testing.T) {
	t.Parallel()
	var r report
	r.add(client.FactOK, "server s1")
	r.add(client.FactWarn, "node vm-1 has never joined")
	r.add(client.FactFail, "node vm-2 is broken")
	if got, want := r.text(false), " ✗ node vm-2 is broken\n ! node vm-1 has never joined\n"; got != want {
		t.Errorf("it prints\n%s, want\n%s", got, want)
	}
	if got, want := r.String(), " ✗ node vm-2 is broken\n ! node vm-1 has never joined\n ✓ server s1\n"; got != want {
		t.Errorf("all of it is\n%s, want\n%s", got, want)
	}
}

// TestWaitingForWhatMayPass: a wait names what it waits for, once, and ends when what is
// left won't pass by itself.
func TestWaitingForWhatMayPass(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		a := &cli.App{Err: &out}
		looks := 0
		look := func() (report, error) {
			var r report
			r.found(diagnosis.Findings{{Code: diagnosis.CodeNodeStale, Severity: client.FactFail, Summary: "node vm-9 out of touch"}})
			switch looks++; looks {
			case 1:
				return r, cli.Fail(cli.ExitUnreachable, "no server answers")
			case 2:
				r.add(client.FactFail, "node vm-2 is broken for 1s")
			case 3:
				r.add(client.FactFail, "node vm-2 is broken for 2s")
			}
			return r, nil
		}
		r, err := look()
		r, err = waitUntilHealthy(t.Context(), a, time.Minute, r, err, look)
		if err != nil || !r.Failed || looks != 4 {
			t.Errorf("it ends after %d looks with %v, %v", looks, &r, err)
		}
		if got, want := out.String(), "waiting: no server answers\nwaiting: node vm-2 is broken for 1s\n"; got != want {
			t.Errorf("it says\n%s, want\n%s", got, want)
		}
		denied := errors.New("no permission")
		if _, err := waitUntilHealthy(t.Context(), a, time.Minute, report{}, denied, look); !errors.Is(err, denied) {
			t.Errorf("what no waiting mends is %v, want %v", err, denied)
		}
	})
}
