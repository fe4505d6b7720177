package causes_test

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestDecodeReportStripsTheAdvisoryPrefix(t *testing.T) {
	t.Parallel()

	want := []catalog.Problem{
		{Code: catalog.ProblemDisk, Severity: catalog.SeverityError},
		{Code: causes.GatewayWarning, Kind: causes.SiteSilent, Severity: catalog.SeverityWarning},
	}

	for _, prefix := range []catalog.ProblemCode{"", "advisory:"} {
		sent := slices.Clone(want)
		sent[1].Code = prefix + sent[1].Code

		if got := causes.DecodeReport(check.Must(json.Marshal(sent))); !slices.Equal(got, want) {
			t.Errorf("prefix %q: got %+v, want %+v", prefix, got, want)
		}
	}
}
