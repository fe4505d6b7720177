package jwtsvid_test

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/ca/svid"
	"github.com/meshd/meshd/server/jwtsvid"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// TestRotation: for ten days, each token verifies to its end, also with the keys of 20 hours before.
func TestRotation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := slog.New(slog.DiscardHandler)
		issuer := jwtsvid.Issuer{State: state.New(store.NewMemory(), log), Key: ca.GenerateClusterKey(), Log: log}
		go func() { _ = issuer.State.Run(t.Context()) }()
		go func() { _ = issuer.Rotate(t.Context()) }()
		published := func() svid.Bundles {
			synctest.Wait()
			return svid.Bundles{"a.example": {JWTKeys: jwtsvid.PublicKeys(issuer.State.Snapshot())}}
		}
		req := svid.Request{ID: spiffe.Service("a.example", "default", "web"), Audience: []string{"api"}, TTL: svid.MaxTTL}
		var history []svid.Bundles
		seen := map[string]bool{}
		for hour := range 240 {
			history = append(history, published())
			token, err := issuer.Sign(req)
			<-time.After(req.TTL - time.Second)
			_, now := published().Validate(token, "api")
			_, stale := history[max(0, hour-20)].Validate(token, "api")
			keys := history[hour]["a.example"].JWTKeys
			if err := errors.Join(err, now, stale); err != nil || len(keys) > 3 {
				t.Fatalf("hour %d, %d keys: %v", hour, len(keys), err)
			}
			seen[keys[0].KeyID] = true
		}
		if len(seen) != 10 {
			t.Errorf("%d keys in ten days", len(seen))
		}

		before, _ := issuer.Sign(req)
		if _, err := issuer.State.Update(t.Context(), func(tx *state.Tx) error { state.JWTKeys.Delete(tx, state.Singleton{}); return nil }); err != nil {
			t.Fatal(err)
		}
		if _, err := published().Validate(before, "api"); err == nil {
			t.Error("a token outlives the revocation of its key")
		}
		if _, err := issuer.Sign(req); err != nil {
			t.Error(err)
		}
		if _, err := (jwtsvid.Issuer{State: issuer.State, Key: ca.GenerateClusterKey()}).Sign(req); !errors.Is(err, ca.ErrUnwrap) {
			t.Errorf("with the store, but without the cluster key: %v", err)
		}
	})
}
