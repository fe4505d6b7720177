package client_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestWayAlwaysHasAnIdleTimeout(t *testing.T) {
	t.Parallel()

	for _, idle := range []time.Duration{0, 5 * time.Second} {
		way := client.Way{Percent: 100, Timeouts: catalog.Timeouts{Connect: catalog.Duration(time.Second), Idle: catalog.Duration(idle)}}
		got := string(check.Must(json.Marshal(way)))

		for _, want := range []string{`"percent":100`, `"timeouts":{"connect":"1s","idle":"` + idle.String() + `"}`} {
			if !strings.Contains(got, want) {
				t.Errorf("got %s, want it to contain %s", got, want)
			}
		}
	}
}
