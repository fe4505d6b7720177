package external_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	batches = 5
	// takeover is the longest time between a copy's last progress and its replacement, plus that of a fast copy.
	takeover = 18 * time.Second
)

// restoreTest is a store that was restored while its servers were stopped.
type restoreTest struct {
	*standIn

	backup contents
	lost   store.Position // the last position before the restore
}

func withRestoredStore(t *testing.T, test func(*testing.T, restoreTest)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := restoreTest{standIn: newStandIn()}
		e := r.start(t, "seed", store.Position{})
		for key := range batches * store.MaxKeys {
			check.NoError(t, putKey(t.Context(), e, fmt.Sprint("key/", key)))
		}

		r.backup = r.backUp()
		for range 50 {
			check.NoError(t, putKey(t.Context(), e, "lost"))
		}
		r.lost = check.Must(e.Barrier(t.Context()))
		check.NoError(t, e.Close())
		r.restore(r.backup)

		test(t, r)
	})
}

func (r restoreTest) startThree(t *testing.T) []*external.Engine {
	t.Helper()
	return []*external.Engine{r.start(t, "a", r.lost), r.start(t, "b", r.lost), r.start(t, "c", r.lost)}
}

// expectCopied waits until the engines serve the whole state in a new generation, and checks that nothing is left over.
func (r restoreTest) expectCopied(t *testing.T, limit time.Duration, engines ...*external.Engine) {
	t.Helper()

	succeedsWithin(t, limit, func(ctx context.Context) error {
		for _, e := range engines {
			if _, err := e.Barrier(ctx); err != nil {
				return err
			}
		}
		return nil
	})

	for _, e := range engines {
		all := check.Must(e.List(t.Context(), ""))
		if all.Position.Generation == r.lost.Generation || len(all.Pairs) != batches*store.MaxKeys {
			t.Errorf("a server has %d keys at %v, after a restore of %v", len(all.Pairs), all.Position, r.lost)
		}
	}
	if extra := len(r.list("g/", "meta/stage", "meta/restored")) - batches*store.MaxKeys; extra != 0 {
		t.Errorf("%d keys are left over", extra)
	}
}

func (r restoreTest) expectCalls(t *testing.T, call string, want int) {
	t.Helper()
	if got := r.count(call); got != want {
		t.Errorf("%s: %d times, want %d", call, got, want)
	}
}

func slowBatches(delay time.Duration) fault {
	return func(ctx context.Context, _, call string) error {
		if call == "batch" {
			retry.Sleep(ctx, delay)
		}
		return ctx.Err()
	}
}

// freeze delays a call of server a for a minute. The call then reaches the store, although it has timed out.
func freeze(frozen string) fault {
	return func(_ context.Context, server, call string) error {
		if server == "a" && call == frozen {
			time.Sleep(time.Minute)
		}
		return nil
	}
}

func TestCopy(t *testing.T) {
	t.Parallel()

	tests := map[string]func(*testing.T, restoreTest){
		"slow copier": slowCopier, "stopped copier": stoppedCopier,
		"lost responses": lostResponses, "late commit": lateCommit, "start on a full store": startOnFullStore,
		"backup taken during the copy": backupDuringCopy, "reused stage revision": reusedStageRevision,
		"slow source": slowSource, "frozen at load": frozenReader,
		"activation after 1 s":    promptWaiters(time.Second),
		"activation after 1.25 s": promptWaiters(1250 * time.Millisecond),
	}
	for _, call := range []string{"batch", "batch applied", "activate"} {
		tests["frozen at "+call] = frozenCopier(call)
	}
	for _, err := range []error{errRateLimited, store.ErrUnusable, context.DeadlineExceeded} {
		tests["interrupted by "+err.Error()] = interruptedCopy("read count batch stage", err)
	}
	tests["interrupted by a full store"] = fullDuringCopy

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withRestoredStore(t, test)
		})
	}
}

func slowCopier(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(slowBatches(9 * time.Second))
	r.expectCopied(t, batches*9*time.Second+time.Second, r.startThree(t)...)
	r.expectCalls(t, "batch", batches)
	r.expectCalls(t, "load", 1+3) // only the copier reads the restored generation
}

// slowSource makes reading the state take longer than a takeover.
func slowSource(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(func(ctx context.Context, _, call string) error {
		if call == "load" {
			retry.Sleep(ctx, time.Minute)
		}
		return ctx.Err()
	})

	r.expectCopied(t, 2*time.Minute+takeover, r.startThree(t)...)
	r.expectCalls(t, "stage applied", 1)
	r.expectCalls(t, "batch", batches)
}

// promptWaiters checks that every server loads the copy soon after its activation, without waiting for a probe.
func promptWaiters(copyTime time.Duration) func(*testing.T, restoreTest) {
	return func(t *testing.T, r restoreTest) {
		t.Helper()

		r.inject(slowBatches(copyTime / batches))
		r.startThree(t)
		time.Sleep(copyTime + 150*time.Millisecond)
		r.expectCalls(t, "load", 1+3)
	}
}

// frozenCopier also covers a dead copier. Its successor is new, and learns of the restore only from the store.
func frozenCopier(call string) func(*testing.T, restoreTest) {
	return func(t *testing.T, r restoreTest) {
		t.Helper()

		r.inject(freeze(call))
		frozen := r.start(t, "a", r.lost)
		time.Sleep(time.Second)

		r.expectCopied(t, takeover, r.start(t, "b", store.Position{}), r.start(t, "c", store.Position{}))
		r.expectCopied(t, time.Minute, frozen)
		r.expectCalls(t, "stage applied", 2)
		r.expectCalls(t, "activate applied", 1)
	}
}

func frozenReader(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(freeze("load"))
	frozen := r.start(t, "a", r.lost)
	time.Sleep(time.Second)

	r.expectCopied(t, takeover, r.start(t, "b", r.lost))
	r.expectCopied(t, 2*time.Minute, frozen)
	r.expectCalls(t, "batch", batches)
}

func stoppedCopier(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(slowBatches(time.Second))
	first := r.start(t, "a", r.lost)
	time.Sleep(time.Second)
	second := r.start(t, "b", r.lost)
	time.Sleep(time.Second)

	check.NoError(t, first.Close())
	r.expectCopied(t, (batches+1)*time.Second, second)
}

func interruptedCopy(calls string, err error) func(*testing.T, restoreTest) {
	return func(t *testing.T, r restoreTest) {
		t.Helper()

		r.inject(slowBatches(time.Second))
		engines := r.startThree(t)
		time.Sleep(1500 * time.Millisecond)

		r.inject(failFor(3*time.Minute, calls, err))
		time.Sleep(3 * time.Minute)

		r.expectCopied(t, 4*time.Second, engines...)
		r.expectCalls(t, "batch applied", batches-1)
	}
}

func fullDuringCopy(t *testing.T, r restoreTest) {
	t.Helper()

	engines := r.startThree(t)
	r.expectCopied(t, time.Second, engines...)

	r.inject(slowBatches(time.Second))
	r.restore(r.backup) // this time, the servers are running
	time.Sleep(2 * time.Second)

	r.inject(failFor(time.Minute, "batch stage quota", store.ErrDiskFull))
	time.Sleep(time.Minute - time.Millisecond)
	if got := r.count("batch"); got > 1 {
		t.Errorf("sent %d batches to a full store", got)
	}
	r.expectCalls(t, "load", 0)

	r.expectCopied(t, 5*time.Second, engines...)
	r.expectCalls(t, "stage", 0)
}

func startOnFullStore(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(failFor(time.Hour, "write batch stage quota", store.ErrDiskFull))
	e := r.start(t, "a", r.lost)
	time.Sleep(time.Second)

	_, err := e.Barrier(t.Context())
	check.NoError(t, err)
}

func lostResponses(t *testing.T, r restoreTest) {
	t.Helper()

	var failed sync.Map
	r.inject(func(_ context.Context, _, call string) error {
		if _, again := failed.LoadOrStore(call, true); !again && strings.HasSuffix(call, " applied") {
			return errReset
		}
		return nil
	})

	r.expectCopied(t, 2*time.Second, r.startThree(t)...)
	r.expectCalls(t, "stage applied", 1)
	r.expectCalls(t, "batch", batches+1)
}

// lateCommit sends the commit of a server that hasn't noticed the restore.
func lateCommit(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(slowBatches(time.Second))
	engines := r.startThree(t)
	time.Sleep(2 * time.Second)

	prefix := "g/" + r.lost.Generation + "/"
	check.Must(r.apply(external.Write{Ops: []store.Op{
		{Key: prefix + "key/0", Delete: true},
		{Key: prefix + "deny"},
		{Key: external.HeadKey, Value: []byte(r.lost.Generation)},
	}}))

	r.expectCopied(t, batches*time.Second, engines...)
	r.expectCalls(t, "batch", batches+1)
	if len(check.Must(engines[0].List(t.Context(), "deny")).Pairs) != 1 {
		t.Error("the copy lacks an acknowledged commit")
	}
}

func backupDuringCopy(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(slowBatches(time.Second))
	engines := r.startThree(t)
	time.Sleep(1500 * time.Millisecond)
	partial := r.backUp()
	time.Sleep(2 * time.Second)

	r.restore(partial)
	r.expectCopied(t, 2*batches*time.Second, engines...)
}

// reusedStageRevision wakes a copier after a second restore has given its stage's revision to another stage.
func reusedStageRevision(t *testing.T, r restoreTest) {
	t.Helper()

	r.inject(freeze("batch"))
	frozen := r.start(t, "a", r.lost)
	time.Sleep(time.Second)
	r.inject(nil)

	stage := r.list("meta/stage")[0]
	stage.Value = []byte("other")
	r.backup.pairs[stage.Key] = stage
	r.restore(r.backup)

	r.expectCopied(t, time.Minute+takeover, frozen)
}
