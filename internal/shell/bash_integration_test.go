//go:build integration && unix

package shell_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestValuesSurviveBash(t *testing.T) {
	t.Parallel()
	for _, value := range awkwardValues() {
		line, want := explain(value)
		if diff := cmp.Diff(want, paste(t, "bash", line)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", line, diff)
		}
	}
}
