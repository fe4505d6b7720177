package balance_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/balance"
)

// stickyPool is a pool with affinity and a fake clock. Instance 0 is the suspect.
type stickyPool struct {
	pool
	at time.Duration
	// noisy adds a user who fails on instance 1.
	noisy bool
}

func newStickyPool() *stickyPool {
	return &stickyPool{pool: newPool(instances(4), balance.Config{Algorithm: balance.RingHash})}
}

// play reports one outcome of the suspect per character, while the other instances succeed. A letter is a failure with that key, "-" is
// a failure without a key, "." is a success, and a space is a minute without requests. It reports whether the suspect was ever ejected.
func (p *stickyPool) play(script string, failure balance.Result) (ejected bool) {
	for _, step := range []byte(script) {
		p.at += 100 * time.Millisecond
		for i := range 30 {
			p.Report(1+i%3, balance.Outcome{Now: clock(p.at)})
		}

		if p.noisy {
			p.Report(1, balance.Outcome{Result: balance.Failure, Now: clock(p.at), Key: 'z'})
		}

		o := balance.Outcome{Result: failure, Now: clock(p.at), Key: uint64(step)}
		switch step {
		case ' ':
			p.at += time.Minute
			continue
		case '.':
			o.Result = balance.Success
		case '-':
			o.Key = 0
		}

		if p.Report(0, o).Backoff > 0 {
			ejected = true
		}
	}

	return ejected
}

func (p *stickyPool) picksSuspect(key uint64) bool {
	return p.pick(balance.Request{Now: clock(p.at), Hash: key, Pinned: p.ID(0)}) == 0
}

func TestFailuresMustSpanTwoKeys(t *testing.T) {
	for name, tt := range map[string]struct {
		script string
		noisy  bool
		want   bool
	}{
		"run of one key":               {script: strings.Repeat("a", 200)},
		"run of two keys":              {script: "aaaab", want: true},
		"second key starts the run":    {script: "baaaa", want: true},
		"run without keys":             {script: "-----", want: true},
		"quiet broken instance":        {script: "a b a b a", want: true},
		"keys never repeat":            {script: "a b c d e", want: true},
		"old error in the run":         {script: "ab aaaaaaaaaa"},
		"old error without a key":      {script: "- aaaaaaaaaa"},
		"old errors before the run":    {script: "bcb. aaaaaaaaaa"},
		"rate of one key":              {script: strings.Repeat("a.", 200)},
		"rate of two keys":             {script: strings.Repeat("a.b.", 10), want: true},
		"rate without keys":            {script: strings.Repeat("-.", 20), want: true},
		"old error outside the window": {script: "b " + strings.Repeat("a.", 50)},
		"one user fails elsewhere":     {script: strings.Repeat("ab", 10), noisy: true, want: true},
	} {
		for _, failure := range []balance.Result{balance.Failure, balance.NoAnswer} {
			p := newStickyPool()
			p.noisy = tt.noisy

			if got := p.play(tt.script, failure); got != tt.want {
				t.Errorf("%s, result %d: ejected is %t, want %t", name, failure, got, tt.want)
			}
		}
	}
}

func TestConnectionFailuresNeedOnlyOneKey(t *testing.T) {
	if !newStickyPool().play("aaaaa", balance.Refused) {
		t.Error("five refused connections did not eject the instance")
	}
}

func TestRecoveryForgetsFailedKeys(t *testing.T) {
	p := newStickyPool()
	p.play("aaaab.", balance.Failure)

	if p.play(strings.Repeat("a", 20), balance.Failure) {
		t.Error("a failure from before the recovery counted as a second key")
	}
}

func TestFailedProbeYieldsToOtherKeys(t *testing.T) {
	for next, wait := range map[uint64]time.Duration{'b': 0, 'a': 10 * time.Second} {
		p := newStickyPool()
		p.play("aaaab ", balance.Failure)

		if !p.picksSuspect('a') || !p.play("a", balance.Failure) {
			t.Fatal("a failed probe did not extend the ejection")
		}

		p.at += 2 * time.Second
		if p.picksSuspect('a') {
			t.Error("the key that failed the last probe got the next one immediately")
		}

		p.at += wait
		if !p.picksSuspect(next) {
			t.Errorf("key %c can't probe %s after the backoff", next, wait)
		}
	}
}
