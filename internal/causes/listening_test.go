package causes_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
)

func TestStoppedListeningPrefersTheCode(t *testing.T) {
	const older = "no longer listening on :80"

	for check, want := range map[catalog.CheckState]bool{
		{Name: causes.ListenCheck, Code: "stopped", Output: "reworded"}: true,
		{Name: causes.ListenCheck, Code: "never", Output: older}:        false,
		{Name: causes.ListenCheck, Output: older}:                       true,
		{Name: causes.ListenCheck, Output: "connection refused"}:        false,
		{Name: "http", Output: older}:                                   false,
	} {
		if got := causes.ReportsStoppedListening(check); got != want {
			t.Errorf("%+v: got %t", check, got)
		}
	}
}
