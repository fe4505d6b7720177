package rejection_test

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/internal/rejection"
)

func TestOnlyTheStatusMakesARejection(t *testing.T) {
	client := rejection.Client{Verifier: "Nomad", Block: "nomad", TokenFile: "/etc/nomad.token"}
	cause := errors.New("403 Forbidden: tls: bad certificate: hunter2")

	for status, want := range map[int]bool{0: false, 401: true, 403: true, 404: false, 429: false, 503: false} {
		err := client.Classify(cause, status)
		rejected := rejection.In(err)

		if (rejected != nil) != want || !errors.Is(err, cause) {
			t.Errorf("status %d: got %#v, want rejected=%v and the original error", status, err, want)
		}

		if rejected != nil && strings.Contains(rejected.Problem(), "hunter2") {
			t.Errorf("status %d: the problem quotes the response: %s", status, rejected.Problem())
		}
	}
}

func TestMonitorProbesUntilTheCredentialIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		results := make(chan error)
		monitor := rejection.NewMonitor(func(context.Context) error { return <-results })

		go monitor.Run(t.Context())

		monitor.Check()

		for _, result := range []error{&rejection.Error{Err: errors.New("denied")}, io.EOF, nil} {
			results <- result

			synctest.Wait()

			if got, want := monitor.Rejected() != nil, result != nil; got != want {
				t.Errorf("after %v: rejected is %v, want %v", result, got, want)
			}
		}

		select {
		case results <- nil:
			t.Error("an accepted credential was probed again")
		case <-time.After(time.Hour):
		}
	})
}
