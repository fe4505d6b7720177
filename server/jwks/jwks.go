// Package jwks fetches the public keys of JWT providers and stores them in the state. One server fetches them for the whole
// mesh, and they reach the proxies with the plan. Hosts therefore need no connection to the issuer, requests never wait for it,
// and a token cannot trigger a fetch.
package jwks

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/server/state"
)

// maxRetry is the longest pause after a failure.
const maxRetry = 10 * time.Second

// failureAge is how long the cause of a failure is shown before a newer one replaces it.
const failureAge = 30 * time.Second

// Run refreshes the keys of all providers until ctx is done. Only the leader runs it.
func Run(ctx context.Context, st *state.State, log *slog.Logger) error {
	var workers sync.WaitGroup
	defer workers.Wait()
	running := map[string]*refresher{}
	for s := st.Snapshot(); ; s = st.Snapshot() {
		for name, r := range running {
			if !r.current(s) {
				r.stop()
				delete(running, name)
			}
		}
		for name, rec := range state.JWTProviders.All(s) {
			if running[name] == nil && rec.Value.JWKSURL != "" {
				r := &refresher{state: st, log: log.With(slog.String("jwt_provider", name)), record: rec, provider: rec.Value.WithDefaults()}
				running[name] = r
				r.start(ctx, &workers)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-st.ChangedIn(s, state.JWTProviders.Kind()):
		}
	}
}

// A refresher refreshes one version of one provider, so that a slow issuer doesn't delay the others.
type refresher struct {
	state    *state.State
	log      *slog.Logger
	record   state.Record[intentions.JWTProvider]
	provider intentions.JWTProvider // with its defaults
	stop     context.CancelFunc
	// failure is the cause as of failedAt. It is cached because error texts vary, and each change would cost a write.
	failure  string
	failedAt time.Time
}

// note records the outcome of a fetch, and reports whether it is the first of a run of failures.
func (r *refresher) note(err error, now time.Time) (first bool) {
	if err == nil {
		r.failure = ""
		return false
	}
	first = r.failure == ""
	if first || now.Sub(r.failedAt) >= failureAge {
		r.failure, r.failedAt = describe(err), now
	}
	return first
}

func (r *refresher) current(at state.Reader) bool {
	now, _ := state.JWTProviders.Get(at, r.provider.Name)
	return now.Revision == r.record.Revision && bytes.Equal(now.Raw, r.record.Raw)
}

func (r *refresher) start(ctx context.Context, workers *sync.WaitGroup) {
	ctx, r.stop = context.WithCancel(ctx)
	workers.Go(func() {
		for ctx.Err() == nil {
			select {
			case <-ctx.Done():
			case <-time.After(r.refresh(ctx)):
			}
		}
	})
}

// refresh fetches the keys once, and returns the delay until the next fetch.
func (r *refresher) refresh(ctx context.Context) time.Duration {
	keys, err := fetch(ctx, r.provider)
	if ctx.Err() != nil {
		return 0
	}
	// A set without keys withdraws the old ones. It is still reported as a failure, because every token will be rejected.
	fetched := err == nil || errors.Is(err, jwt.ErrNoKeys)
	if r.note(err, time.Now()) {
		r.log.WarnContext(ctx, "failed to fetch JWT keys", slog.Any("error", err), slog.Bool("keeping_current_keys", !fetched))
	}
	var next state.FetchedKeys
	_, err = r.state.Update(ctx, func(tx *state.Tx) error {
		if !r.current(tx) {
			return nil
		}
		old, _ := state.ProviderKeys.Get(tx, r.provider.Name)
		next = r.merge(old.Value, keys, fetched, time.Now().UTC())
		return state.ProviderKeys.Put(tx, r.provider.Name, next)
	})
	if err != nil && ctx.Err() == nil {
		r.log.WarnContext(ctx, "failed to store JWT keys", slog.Any("error", err))
	}
	if err != nil || r.failure != "" || len(next.Keys) > len(keys) { // or a grace period is running
		return min(r.provider.Refresh.Std(), maxRetry)
	}
	return r.provider.Refresh.Std()
}

// merge combines the stored keys with the published ones. It preserves the order of known keys, because some issuers shuffle them.
// fetched is false if the published keys are unknown.
func (r *refresher) merge(old state.FetchedKeys, published []jwt.Key, fetched bool, now time.Time) state.FetchedKeys {
	next := state.FetchedKeys{Issuer: r.provider.Issuer, Error: r.failure}
	if old.Issuer != next.Issuer {
		old = state.FetchedKeys{}
	}
	if r.failure != "" {
		if next.Failing = old.Failing; next.Failing.IsZero() {
			next.Failing = now
		}
	}
	for _, key := range published {
		if !slices.ContainsFunc(old.Keys, func(k state.FetchedKey) bool { return k.Key == key }) {
			next.Keys = append(next.Keys, state.FetchedKey{Key: key})
		}
	}
	room := jwt.MaxKeys // for withdrawn keys
	for _, k := range old.Keys {
		switch {
		case slices.Contains(published, k.Key):
			k.Withdrawn = time.Time{}
		case fetched && k.Withdrawn.IsZero():
			k.Withdrawn = now
		}
		if !k.Withdrawn.IsZero() {
			if room--; room < 0 || now.Sub(k.Withdrawn) >= r.provider.KeyGrace.Std() {
				continue
			}
		}
		next.Keys = append(next.Keys, k)
	}
	return next
}
