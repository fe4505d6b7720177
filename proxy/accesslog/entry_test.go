package accesslog_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/accesslog"
)

func TestEscapes(t *testing.T) {
	for _, s := range []string{"plain", `a"b\c`, "line\nend\x00\x1f\x7f", "ü€𝄞", "\xff\xfe\xc3", "\u2028"} {
		checkMember(t, s)
	}
}

func FuzzMember(f *testing.F) {
	f.Add("plain")
	f.Add("\u009b2J\u202e")
	f.Add("\xc3\"\\\n")
	f.Fuzz(func(t *testing.T, s string) { checkMember(t, s) })
}

// checkMember compares what is written for a string with encoding/json.
func checkMember(t *testing.T, s string) {
	t.Helper()
	line := append(accesslog.AppendMember([]byte(`{"a":1`), "x", []byte(s)), '}')
	if strings.ContainsFunc(string(line), terminal.Unsafe) {
		t.Errorf("%q is not safe to print", line)
	}
	var got, want struct {
		X string `json:"x"`
	}
	if err := json.Unmarshal(line, &got); err != nil {
		t.Fatalf("%q gives %q: %v", s, line, err)
	}
	reference, err := json.Marshal(map[string]string{"x": s})
	if err == nil {
		err = json.Unmarshal(reference, &want)
	}
	if err != nil || got != want {
		t.Errorf("%q is read as %q, want %q (%v)", s, got.X, want.X, err)
	}
}
