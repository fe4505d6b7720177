package sock

import (
	"testing"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
)

func forgetSmallCalls() {
	smallCalls.retract()
	smallCalls.quantaLeft.Store(0)
}

func TestStartOfATransferIsNoSmallCall(t *testing.T) {
	forgetSmallCalls()

	var transfer, call messageSizes

	start := func(m *messageSizes) {
		m.noteWrite(100) // the request
		m.noteRead(200)  // the response's header
		m.noteRead(largeMessage)
	}

	start(&transfer)

	if smallCalls.recent(1) {
		t.Error("a transfer makes room for its own request")
	}

	call.noteWrite(100)
	call.noteRead(100)
	transfer.noteRead(largeMessage)

	if !smallCalls.recent(1) {
		t.Error("a running transfer hides a small call")
	}

	start(new(messageSizes))

	if !smallCalls.recent(1) {
		t.Error("a second transfer hides a small call")
	}
}

func TestOnlySmallCallsAreRecorded(t *testing.T) {
	forgetSmallCalls()

	// A transfer's own requests and acknowledgments alternate with large messages.
	var transfer, call messageSizes
	transfer.noteWrite(largeMessage)
	transfer.noteRead(100)
	transfer.noteRead(largeMessage)
	transfer.noteWrite(100)
	transfer.noteRead(100)
	transfer.noteRead(1400) // a slow network delivers it packet by packet

	if smallCalls.recent(1) {
		t.Error("a transfer counts as a small call")
	}

	call.noteWrite(100)
	call.noteRead(100)

	if !smallCalls.recent(smallCallQuanta) {
		t.Error("the small call wasn't recorded")
	}

	if smallCalls.recent(1) {
		t.Error("the small call doesn't expire")
	}
}

func TestTimeSlicesAreShortOnlyNextToSmallCalls(t *testing.T) {
	attributes := func() unix.SchedAttr { return *check.Must(unix.SchedGetAttr(unix.Getpid(), 0)) }
	awaitDefault := func() {
		check.Eventually(t, "the short slices expire", func() bool { return !timeSlices.short.Load() })
	}
	transfer := func() {
		budget := readBudget{used: bulkQuanta * readQuantum}
		budget.beforeRead()
	}
	expect := func(when string, want unix.SchedAttr) {
		if got := attributes(); got != want {
			t.Errorf("%s: got %+v, want %+v", when, got, want)
		}
	}

	awaitDefault()
	forgetSmallCalls()

	usual, short := attributes(), attributes()
	permitted := unix.SchedSetAttr(unix.Getpid(), &short, 0) == nil

	if permitted && usual.Runtime != 0 && usual.Policy == unix.SCHED_NORMAL { // otherwise, nothing may change
		short.Runtime = uint64(shortSlice)
	}

	transfer()
	expect("a transfer alone", usual)

	smallCalls.record()
	transfer()
	expect("next to a small call", short)

	awaitDefault()
	expect("afterward", usual)
}
