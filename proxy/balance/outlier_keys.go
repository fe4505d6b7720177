package balance

import (
	"sync"
	"time"
)

// failedKeys is the part of a State that distinguishes one user's failures from an endpoint's. Only failed requests in pools that hash
// update it.
type failedKeys struct {
	mu             sync.Mutex
	latest, second failedKey // the last two distinct keys that failed
}

// failedKey summarizes the failures of one hash key.
type failedKey struct {
	key   uint64
	at    time.Time // of the last failure
	inRun int       // its share of the endpoint's consecutive failures
}

// add records a failure, which is the last of the given number of consecutive ones. It reports whether those span two keys, and
// whether the failures in the success rate window do. Both are true for a request without a key.
func (f *failedKeys) add(o *Outcome, consecutive int) (runSpans, windowSpans bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if consecutive == 1 {
		f.latest.inRun, f.second.inRun = 0, 0
	}

	switch o.Key {
	case f.latest.key:
	case f.second.key:
		f.latest, f.second = f.second, f.latest
	default:
		f.latest, f.second = failedKey{key: o.Key}, f.latest
	}

	f.latest.at = o.Now
	f.latest.inRun++

	if o.Key == 0 {
		return true, true
	}

	// A run can last for hours on a quiet endpoint, so a single failure of another key counts only while it is recent.
	recent := o.Now.Sub(f.second.at).Abs() < windowSeconds*time.Second
	others := consecutive - f.latest.inRun

	return f.second.inRun > 0 && (recent || others > 1), recent
}

func (f *failedKeys) forget() {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.latest, f.second = failedKey{}, failedKey{}
}

// probeWithKey is like probe, for a request with a hash key. The key that failed the last probe gives other keys a head start, so
// that a user who polls a broken URL can't keep a recovered endpoint ejected.
func (e *ejection) probeWithKey(key uint64, now int64) bool {
	if key == e.failedProbeKey.Load() && !e.due(now-int64(probeWindow)) {
		return false
	}

	return e.probe(now)
}
