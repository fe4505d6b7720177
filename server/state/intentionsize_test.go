package state_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/state"
)

// bulky returns an intention of about 2 KiB for each rule.
func bulky(source, destination string, rules int) intentions.Intention {
	rule := intentions.Rule{Action: intentions.Allow, Path: "/" + strings.Repeat("a", 2020)}
	return intentions.Intention{Source: source, Destination: destination, Rules: slices.Repeat([]intentions.Rule{rule}, rules)}
}

func TestIntentionSizes(t *testing.T) {
	t.Parallel()
	s, _ := start(t)

	// Concurrent writers have stored slightly more than the limits allow.
	for i := range 43 {
		source := fmt.Sprint("web-", i)
		update(t, s, func(tx *state.Tx) error {
			return state.Intentions.Put(tx, key(t, source, "shop/*"), bulky(source, "shop/*", 50))
		})
	}

	narrowed := bulky("web-0", "shop/*", 50)
	narrowed.Rules = slices.Insert(narrowed.Rules, 0, intentions.Rule{Action: intentions.Deny, Path: "/admin"})

	for name, tt := range map[string]struct {
		put    intentions.Intention
		delete string
		want   error
	}{
		"full wildcard":       {put: allow("new", "shop/*"), want: state.ErrIntentionSize},
		"another destination": {put: allow("new", "shop/cart")},
		"deny":                {put: intentions.Intention{Source: "new", Destination: "shop/*", Action: intentions.Deny}},
		"deny rule":           {put: narrowed},
		"shrink":              {put: bulky("web-0", "shop/*", 49)},
		"replace":             {put: allow("new", "shop/*"), delete: "web-0"},
	} {
		rollback := errors.New("rollback")
		_, err := s.Update(t.Context(), func(tx *state.Tx) error {
			if tt.delete != "" {
				state.Intentions.Delete(tx, key(t, tt.delete, "shop/*"))
			}
			if err := state.Intentions.Put(tx, key(t, tt.put.Source, tt.put.Destination), tt.put); err != nil {
				return err
			}

			if err := tx.CheckIntentionSizes(); !errors.Is(err, tt.want) {
				t.Errorf("%s: got %v, want %v", name, err, tt.want)
			}
			return rollback
		})
		if !errors.Is(err, rollback) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
