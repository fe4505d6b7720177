package attest

import (
	"context"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"golang.org/x/sync/singleflight"
)

// keepFailure is how long a failed fetch is reported again instead of being retried.
const keepFailure = time.Second

// keyFetches shares the fetches of a JWKS URL between requests. Otherwise, unauthenticated clients could make the
// server exceed a public issuer's rate limit, and then keep it there. The zero value is ready to use.
type keyFetches struct {
	inFlight singleflight.Group
	// failures maps a source to the error of its last fetch, for keepFailure.
	failures sync.Map
}

// fetch returns a source's current keys.
func (f *keyFetches) fetch(ctx context.Context, from source) (jose.JSONWebKeySet, error) {
	if from.url == "" || from.direct {
		return from.fetch(ctx)
	}

	shared := f.inFlight.DoChan(from.url+"\n"+from.roots, func() (any, error) {
		last, _ := f.failures.Load(from)
		if err, failed := last.(error); failed {
			return nil, err
		}

		// A client that disconnects must not fail the others. The fetch has its own timeout.
		keys, err := from.fetch(context.WithoutCancel(ctx))
		if err != nil {
			f.failures.Store(from, err)
			time.AfterFunc(keepFailure, func() { f.failures.Delete(from) })
		}

		return keys, err
	})

	select {
	case result := <-shared:
		keys, _ := result.Val.(jose.JSONWebKeySet) // there are none after a failure
		return keys, result.Err
	case <-ctx.Done():
		return jose.JSONWebKeySet{}, ctx.Err()
	}
}
