package check

import (
	"testing"

	"github.com/meshd/meshd/internal/causes"
)

// The outputs are what releases 0.1.0 to 0.3.0 saved. Don't reword them.
func TestSavedListenPhase(t *testing.T) {
	t.Parallel()

	for output, want := range map[string]causes.ListenPhase{
		"listens at 127.0.0.1:80":                 causes.Listening,
		"nobody listens at 127.0.0.1:80 any more": causes.StoppedListening,
		"takes connections at 127.0.0.1:80":       causes.Unlisted,
		"nobody has listened at 127.0.0.1:80 yet": causes.NeverListened,
		"listening on 127.0.0.1:80":               causes.Listening,
		"no longer listening on 127.0.0.1:80":     causes.StoppedListening,
		"accepting connections on 127.0.0.1:80":   causes.Unlisted,
		"listening on 127.0.0.1:8080":             causes.NeverListened,
	} {
		if got := savedListenPhase(output, "127.0.0.1:80"); got != want {
			t.Errorf("%q: got %s, want %s", output, got, want)
		}
	}
}
