package fair_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/internal/fair"
)

func TestPool(t *testing.T) {
	t.Parallel()
	pool, held := fair.NewPool(12, 2), map[string][]context.Context{}
	var releases []func()
	// Each owner takes all that it can get.
	for _, step := range []struct{ owner, want string }{
		{"a/1", "map[a/1:12]"},
		{"a/2", "map[a/1:6 a/2:6]"},
		{"b/1", "map[a/1:3 a/2:3 b/1:6]"},
		{"a/3", "map[a/1:2 a/2:2 a/3:2 b/1:6]"}, // more tokens don't enlarge a share
		{"b/1", "map[a/1:2 a/2:2 a/3:2 b/1:6]"},
	} {
		group, member, _ := strings.Cut(step.owner, "/")
		for range 20 {
			if ctx, release, err := pool.Acquire(fair.WithOwner(t.Context(), fair.Owner{Group: group, Member: member})); err == nil {
				held[step.owner], releases = append(held[step.owner], ctx), append(releases, release)
			}
		}
		got := map[string]int{}
		for owner, all := range held {
			for _, ctx := range all {
				if !errors.Is(context.Cause(ctx), fair.ErrPreempted) {
					got[owner]++
				}
			}
		}
		if fmt.Sprint(got) != step.want {
			t.Fatalf("after %s: got %v, want %s", step.owner, got, step.want)
		}
	}
	for _, release := range slices.Concat(releases, releases) {
		release()
	}
	if pool.Len() != 0 {
		t.Errorf("%d slots are left", pool.Len())
	}
}

func TestPoolReserve(t *testing.T) {
	t.Parallel()
	pool, got := fair.NewPool(2, 1), ""
	for _, group := range []string{"a", "b", "c", fair.AdminGroup, fair.AdminGroup, "", ""} {
		_, _, err := pool.Acquire(fair.WithOwner(t.Context(), fair.Owner{Group: group}))
		got += fmt.Sprint(err == nil, " ")
	}
	if want := "true true false true false true false "; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestQueue(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		queue, turns := fair.NewQueue(1), make(chan string)
		for _, group := range []string{"a", "a", "a", "a", "b"} {
			go func() {
				if leave, err := queue.Enter(t.Context(), group); err == nil {
					turns <- group
					leave()
				}
			}()
			synctest.Wait()
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := queue.Enter(ctx, "c"); !errors.Is(err, context.Canceled) {
			t.Errorf("a canceled caller got %v", err)
		}
		if got := <-turns + <-turns + <-turns + <-turns + <-turns; got != "abaaa" {
			t.Errorf("the order is %s", got)
		}
	})
}

func TestRing(t *testing.T) {
	t.Parallel()
	ring := fair.Ring[byte, string]{Size: 4}
	for value := range strings.FieldsSeq("b1 a1 a2 a3 a4 a5 c1 a6 a7") {
		ring.Add(value[0], value)
	}
	var got []string
	for value := range ring.All() {
		got = append(got, *value)
	}
	if slices.Sort(got); fmt.Sprint(got) != "[a6 a7 b1 c1]" || *ring.Oldest() != "a6" {
		t.Errorf("got %v, oldest %s", got, *ring.Oldest())
	}
}

func TestKeep(t *testing.T) {
	t.Parallel()
	items := strings.Fields("a1 a2 a3 b1 b2 c1")
	for n, want := range map[int]string{0: "[]", 2: "[a1 b1]", 4: "[a1 a2 b1 c1]", 5: "[a1 a2 b1 b2 c1]", 9: "[a1 a2 a3 b1 b2 c1]"} {
		kept, dropped := fair.Keep(items, n, func(s string) byte { return s[0] })
		if fmt.Sprint(kept) != want || len(kept)+len(dropped) != len(items) {
			t.Errorf("%d: kept %v and dropped %v, want %s", n, kept, dropped, want)
		}
	}
}

func TestAdmits(t *testing.T) {
	t.Parallel()
	used, shares := 0, make([]int, 8)
	for i := range shares {
		for ; fair.Admits(shares[i], used, 1000); used++ {
			shares[i]++
		}
	}
	if fmt.Sprint(shares[:3]) != "[1000 200 40]" || used != fair.Ceiling(1000) {
		t.Errorf("shares %v, %d in all", shares, used)
	}
}
