package state_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// withServices returns a snapshot that has only the given services.
func withServices(t *testing.T, names []catalog.Name) *state.Snapshot {
	t.Helper()

	s, _ := state.New(nil, nil).Snapshot().Draft(func(tx *state.Tx) {
		for _, name := range names {
			if err := state.Services.Put(tx, name, catalog.Service{Namespace: name.Namespace, Name: name.Name}); err != nil {
				t.Fatal(err)
			}
		}
	}).Apply()

	return s
}

func TestSelectAgreesWithAScan(t *testing.T) {
	t.Parallel()

	random := rand.New(rand.NewPCG(1, 2))
	word := func(least int) string {
		text := make([]byte, least+random.IntN(3))
		for i := range text {
			text[i] = "a-0b"[random.IntN(4)] // a dash sorts before the separator, and a zero right after it
		}
		return string(text)
	}

	var names []catalog.Name
	for range 300 {
		names = append(names, catalog.Name{Namespace: word(1), Name: word(1)})
	}
	s := withServices(t, names)

	for range 1000 {
		within := state.Range[catalog.Name]{Namespaced: true, Namespace: word(0), Prefix: word(0)}
		if random.IntN(2) == 0 {
			within.After = &catalog.Name{Namespace: word(1), Name: word(1)}
		}

		want := slices.DeleteFunc(state.Services.Keys(s), func(name catalog.Name) bool {
			return within.Namespace != "" && name.Namespace != within.Namespace || !strings.HasPrefix(name.Name, within.Prefix) ||
				within.After != nil && state.Services.Path(name) <= state.Services.Path(*within.After)
		})

		var got []catalog.Name
		for name := range state.Services.Select(s, within) {
			got = append(got, name)
		}

		if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
			t.Fatalf("%+v after %v (-scan +Select):\n%s", within, within.After, diff)
		}
	}
}

func TestNearFindsEveryTypoInALargeTable(t *testing.T) {
	t.Parallel()

	var names []catalog.Name
	for i := range 3000 {
		names = append(names, catalog.Name{Namespace: "shop", Name: fmt.Sprintf("%c%c-api-%d", 'a'+i%7, 'k'+i%3, i)})
	}
	s := withServices(t, names)

	for _, meant := range []catalog.Name{names[0], names[1234], names[2999]} {
		name := meant.Name

		for at := range len(name) - 1 {
			head, tail := name[:at], name[at+1:]

			for _, typo := range []string{head + tail, head + "z" + tail, head + "z" + name[at:], head + tail[:1] + name[at:at+1] + tail[1:]} {
				near := state.Services.Near(s, catalog.Name{Namespace: "shop", Name: typo})
				if !slices.Contains(near, meant) || len(near) > 150 {
					t.Errorf("%s: got %d keys, want at most 150 that include %s", typo, len(near), name)
				}
			}
		}
	}
}
