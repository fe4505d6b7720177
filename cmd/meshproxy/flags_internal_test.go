package meshproxy

import (
	"strings"
	"testing"
)

func TestRepeatedFlagsAreReported(t *testing.T) {
	t.Parallel()

	for line, want := range map[string]string{
		"--id a --heir -id=b --id c": "warning: --id was given more than once; only the last value is used\n",
		"--id c --heir --heir -id=c": "",
	} {
		var out strings.Builder

		cfg, err := parse(strings.Fields(line), &out)
		if err != nil || cfg.id != "c" || out.String() != want {
			t.Errorf("%s: got ID %q, output %q and error %v", line, cfg.id, out.String(), err)
		}
	}
}
