package l7_test

import (
	"bytes"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// counting is an endless body in which no two adjacent parts are equal.
type counting struct {
	unended
	parts byte
}

func (c *counting) Next(limit int, _ l7.Waker) ([]byte, error) {
	c.parts++
	return bytes.Repeat([]byte{c.parts}, min(limit, 10_000)), nil
}

func startUpload(budget *sock.MemoryBudget, isDistant bool) *l7.Replay {
	var distant atomic.Bool
	distant.Store(isDistant)

	body := new(l7.Replay)
	body.Begin(&counting{}, -1)
	body.AllowGrowth(budget, &distant)

	return body
}

// readToLimit reads as much as a pool sends before the destination is ready.
func readToLimit(t *testing.T, body *l7.Replay) (sent []byte) {
	t.Helper()

	for int64(len(sent)) <= body.Limit() {
		part, err := body.Next(l7.MaxReplay, nil)
		if err != nil {
			t.Fatal(err)
		}

		sent = append(sent, part...)
	}

	return sent
}

func TestDistantUploadStaysReplayable(t *testing.T) {
	t.Parallel()

	for name, row := range map[string]struct {
		distant       bool
		budget, limit int64
	}{
		"nearby":       {limit: l7.MaxReplay},
		"distant":      {distant: true, limit: 8 << 20},
		"small budget": {distant: true, budget: 1 << 20, limit: 1 << 20},
	} {
		var budget sock.MemoryBudget
		budget.SetLimit(row.budget)

		body := startUpload(&budget, row.distant)
		sent := readToLimit(t, body)

		if body.Limit() != row.limit || !body.Hold() {
			t.Fatalf("%s: the limit is %d, want %d; replayable: %t", name, body.Limit(), row.limit, body.Hold())
		}

		body.Rewind()

		if !bytes.Equal(readToLimit(t, body), sent) {
			t.Errorf("%s: the replay differs from the first attempt", name)
		}
	}
}

func TestUploadsShareTheReplayBudget(t *testing.T) {
	t.Parallel()

	var budget sock.MemoryBudget
	budget.SetLimit(1<<20 - l7.MaxReplay)

	upload := func(want int64) *l7.Replay {
		body := startUpload(&budget, true)
		readToLimit(t, body)

		if body.Limit() != want {
			t.Fatalf("the limit is %d, want %d", body.Limit(), want)
		}

		return body
	}

	first := upload(1 << 20)
	upload(l7.MaxReplay)

	first.End()
	second := upload(1 << 20)

	// Reading past the limit drops the copy.
	if _, err := second.Next(l7.MaxReplay, nil); err != nil {
		t.Fatal(err)
	}

	upload(1 << 20)
}
