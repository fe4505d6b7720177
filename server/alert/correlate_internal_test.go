package alert

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestCorrelate(t *testing.T) {
	fails := func(service string, c certainty, dueTo string) finding {
		return finding{
			Alert: client.Alert{ID: service, Code: "errors", Service: service}, certainty: c, overdue: service == "overdue",
			explains: []condition{is(serviceFails, service)}, dueTo: []condition{is(serviceFails, dueTo)},
		}
	}
	for name, c := range map[string]struct {
		findings []finding
		want     string
	}{
		"a cycle has one root":        {[]finding{fails("a", confirmed, "b"), fails("b", confirmed, "a")}, "a[b → a] b[]"},
		"its own dependency":          {[]finding{fails("a", confirmed, "a")}, "a[]"},
		"a minor finding is no alert": {[]finding{fails("a", minor, "")}, ""},
		"a minor root is promoted":    {[]finding{fails("a", confirmed, "b"), fails("b", minor, "c"), fails("c", minor, "")}, "a[c → b → a] c[]"},
		"symptoms wait for the cause": {[]finding{fails("a", confirmed, "b"), fails("b", pending, "")}, ""},
		"but not forever":             {[]finding{fails("overdue", confirmed, "b"), fails("b", pending, "")}, "overdue[b → overdue] b[]"},
		"leftovers are no cause":      {[]finding{fails("a", confirmed, "recovering"), fails("recovering", confirmed, "")}, ""},
	} {
		var got []string
		alerts, _ := correlate(c.findings, func(f *finding) bool { return f.ID == "recovering" })
		for _, a := range alerts {
			got = append(got, a.ID+"["+a.Path+"]")
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %q, want %s", name, got, c.want)
		}
	}
}
