package dataplane

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestCallsShareTrials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stopped lastResort

		expect := func(call string, arrived time.Time, wantWait, wantAdmitted bool) {
			t.Helper()

			wait, admitted := stopped.admit(arrived)
			if (wait > 0) != wantWait || admitted != wantAdmitted {
				t.Errorf("%s: wait is %v, and admitted is %t", call, wait, admitted)
			}
		}

		first := time.Now()
		expect("the first call", first, false, true)

		later := <-time.After(time.Millisecond)
		expect("a call during a trial", later, true, false)
		stopped.refused(first, 1, false)
		expect("a call that is newer than the refused trial", later, true, false)

		second := <-time.After(trialInterval)
		expect("the next trial", later, false, true)
		stopped.refused(second, 1, false)
		expect("a call that is older than the refused trial", later, false, false)

		third := <-time.After(trialInterval)
		expect("the third trial", third, false, true)
		<-time.After(trialGrace)
		expect("a call after no refusal", third, false, true)
		expect("another one", third, false, true)

		stopped.refused(third, 1, true)
		expect("a call after a timeout", time.Now(), false, false)
	})
}
