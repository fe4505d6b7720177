package feed

import (
	"log/slog"
	"testing"
)

func TestWhenAFailingOldProcessIsClosed(t *testing.T) {
	const never, patience = 0, maxFailingChecks + 1

	accepts := func(seq uint64) *session { return &session{answered: seq} }
	refuses := func(seq uint64) *session {
		return &session{answered: seq, refused: seq, status: ProxyStatus{Refused: "unknown part"}}
	}
	badKeys := func() *session { return &session{answered: 5, keysRefused: "unknown key type"} }
	differs := func(seq uint64) *session {
		return &session{answered: seq, status: ProxyStatus{Mismatch: mismatchParts}}
	}

	for name, test := range map[string]struct {
		old, active *session
		atCheck     int
	}{
		"both accept":                    {accepts(5), accepts(5), never},
		"only the active one accepts":    {refuses(5), accepts(5), 1},
		"both refuse":                    {refuses(5), refuses(5), never},
		"the active one is slower":       {refuses(5), accepts(4), patience},
		"the active one skipped a plan":  {refuses(5), accepts(6), patience},
		"no active process":              {refuses(5), nil, patience},
		"the old one rejects keys":       {badKeys(), accepts(5), patience},
		"both reject keys":               {badKeys(), badKeys(), never},
		"a digest mismatch persists":     {differs(5), accepts(5), patience},
		"a mismatch is being repaired":   {differs(0), accepts(5), never},
		"both report the same mismatch":  {differs(5), differs(5), never},
		"an accepted plan and no active": {accepts(5), nil, never},
	} {
		t.Run(name, func(t *testing.T) {
			server := NewServer(ServerConfig{Log: slog.New(slog.DiscardHandler)})

			for state, sess := range map[State]*session{Draining: test.old, Active: test.active} {
				if sess != nil {
					sess.status.State, sess.status.Session = state, string(state)
					server.sessions[sess] = struct{}{}
					server.track(sess, &Hello{Session: string(state)}, nil, nil)
				}
			}

			closedAt := never

			for check := 1; check <= 2*patience && closedAt == never; check++ {
				server.checkProcesses(t.Context())

				if !test.old.process.closeBy.IsZero() {
					closedAt = check
				}
			}

			if closedAt != test.atCheck {
				t.Errorf("closed at check %d, want %d", closedAt, test.atCheck)
			}
		})
	}
}
