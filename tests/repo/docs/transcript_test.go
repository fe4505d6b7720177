package docs_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/repo/docs"
)

func TestTranscript(t *testing.T) {
	t.Parallel()
	got, err := docs.Transcript("$ a b\nout 1\n\nout 2\n$ c \\\n    --d  # exit 3: denied\n$ e # no status\n")
	if err != nil {
		t.Fatal(err)
	}
	want := []docs.Step{
		{Line: 1, Command: "a b", Output: "out 1\n\nout 2\n"},
		{Line: 5, Command: "c \\\n    --d", Status: 3},
		{Line: 7, Command: "e # no status"},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("steps (-want +got):\n%s", diff)
	}
	for _, text := range []string{"", "out\n$ a\n", "$ a \\\n", "$ a # exit 99999999999999999999\n"} {
		if steps, err := docs.Transcript(text); err == nil {
			t.Errorf("%q gives %+v, want an error", text, steps)
		}
	}
}

func TestMatches(t *testing.T) {
	t.Parallel()
	tests := []struct {
		want, got string
		matches   bool
	}{
		{"", "", true},
		{"", "a\n", false},
		{"a\n", "", false},
		{"a\n", "a\n\n", true},
		{"a  b\n", "a b  \n", true},
		{"a\nb\n", "a\nc\n", false},
		{"revision …: api …/2\n", "revision 8841: api 2/2\n", true},
		{"revision …: api …/2\n", "revision 8841: web 2/2\n", false},
		{"…\n", "", true},
		{"a\n…\nd\n", "a\nb\nc\nd\n", true},
		{"a\n…\nd\n", "a\nd\n", true},
		{"a\n…\nd\n", "a\nb\nc\n", false},
		{"…x…\n", "axb\n", true},
		{"ab…bc\n", "abc\n", false},
		{"a…b\n", "a\nb\n", false},
		{"a.c (d)\n", "abc (d)\n", false},
		{"revision 7: api 1/1, 12ms\n", "revision 41: api 1/1, 1m2.5s\n", true},
		{"revision 7: api 1/1, 12ms\n", "revision 7: api 0/1, 12ms\n", false},
		{"id:7f3a91 at 2027-01-03 09:00:01\n", "id:123456 at 2031-12-24 23:59:59\n", true},
		{"token 1f0c6a41d5b92e83\n", "token 0123456789012345\n", true},
		{"took 3s\n", "took never\n", false},
		{"403 denied\n", "503 denied\n", false},
	}
	for _, tt := range tests {
		if got := docs.Matches(tt.want, tt.got); got != tt.matches {
			t.Errorf("Matches(%q, %q) = %t", tt.want, tt.got, got)
		}
	}
}

func TestLiveCountsMayDiffer(t *testing.T) {
	t.Parallel()

	const shown = "v2 500 12 0.0 3ms"
	for printed, want := range map[string]bool{
		"v2 500 340 7 1.2s": true,
		"v1 500 12 0.0 3ms": false,
		"v2 200 12 0.0 3ms": false,
		"v2 500 0 0.0 3ms":  false,
		"v2 500 12 - 3ms":   false,
	} {
		if got := docs.Live.Matches(shown, printed); got != want {
			t.Errorf("%q matches %q: got %t, want %t", printed, shown, got, want)
		}
	}
}
