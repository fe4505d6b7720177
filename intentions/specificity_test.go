package intentions_test

import (
	"testing"

	"github.com/meshd/meshd/intentions"
)

// TestSpecificityAsReleased: programs may have stored these numbers.
func TestSpecificityAsReleased(t *testing.T) {
	t.Parallel()
	names := []string{"*", "shop/*", "shop/web"}
	for want := range 9 {
		key, err := intentions.ParseKey(names[want%3], names[want/3])
		if err != nil || key.Specificity() != want {
			t.Errorf("%s: %d, %v; want %d", key, key.Specificity(), err, want)
		}
	}
}
