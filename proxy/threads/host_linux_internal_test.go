//go:build linux

package threads

import (
	"os"
	"testing"
	"time"
)

func TestIdleTime(t *testing.T) {
	t.Parallel()
	for stat, want := range map[string]time.Duration{
		"cpu  10 20 30 400 5 60 70 0 0 0\ncpu0 1 2": 4050 * time.Millisecond,
		"cpu  10 20 30 400":                         0,
		"cpu  10 20 30 x 5":                         0,
		"":                                          0,
	} {
		if got, ok := idleTime([]byte(stat)); got != want || ok != (want > 0) {
			t.Errorf("%q: %s, %t; want %s", stat, got, ok, want)
		}
	}
	stat, err := os.ReadFile("/proc/stat")
	if _, ok := idleTime(stat); !ok {
		t.Errorf("this host's is not understood: %.100q, %v", stat, err)
	}
}
