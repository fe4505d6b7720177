package external_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

func TestLoginBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var (
			logins   external.LoginBackoff
			attempts []float64
		)

		errRejected := errors.New("wrong password")

		for start := time.Now(); time.Since(start) < 20*time.Second; time.Sleep(10 * time.Millisecond) {
			if err := logins.Admit("old"); err == nil {
				attempts = append(attempts, time.Since(start).Seconds())
				logins.Reject("old", errRejected)
			}

			if err := logins.Admit("old"); !errors.Is(err, errRejected) {
				t.Fatalf("a second caller got %v, want the rejection", err)
			}
		}

		if diff := cmp.Diff([]float64{0, 1, 3, 7, 12, 17}, attempts); diff != "" {
			t.Errorf("seconds of the attempts (-want +got):\n%s", diff)
		}

		if err := logins.Admit("new"); err != nil {
			t.Errorf("a new secret has to wait: %v", err)
		}

		logins.Clear("old")

		if err := logins.Admit("old"); err != nil {
			t.Errorf("an accepted secret has to wait: %v", err)
		}
	})
}

func TestEngineRetriesARejectedCredentialEverySecond(t *testing.T) {
	t.Parallel()

	causes := map[string]error{"password": store.ErrUnusable, "certificate": external.Unsent(errReset)}

	for name, cause := range causes {
		for phase, running := range map[string]bool{"at startup": false, "while running": true} {
			t.Run(name+" "+phase, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					s := newStandIn()
					rejecting := failFor(22*time.Second, "read", &rejection.Error{Err: cause})

					if !running {
						s.inject(rejecting)
					}

					e := s.start(t, "a", store.Position{})
					time.Sleep(time.Second)
					s.inject(rejecting)
					time.Sleep(21 * time.Second)

					if got := s.count("read"); got > 22 {
						t.Errorf("sent %d reads in 21 s", got)
					}

					time.Sleep(1100 * time.Millisecond)

					if err := putKey(t.Context(), e, "deny"); err != nil {
						t.Errorf("a second after the repair: %v", err)
					}
				})
			})
		}
	}
}
