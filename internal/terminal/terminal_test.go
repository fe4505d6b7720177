package terminal_test

import (
	"encoding/json"
	"errors"
	"io"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/meshd/meshd/internal/terminal"
)

func TestEscapes(t *testing.T) {
	t.Parallel()
	for _, row := range [][2]string{
		{terminal.Line("grüße → 日本 👩\u200d💻"), "grüße → 日本 👩\u200d💻"},
		{terminal.Line("\x1bc\r\b\x7f\u009b\u202e\u2066\u2028\n\t"), `\u001bc\u000d\u0008\u007f\u009b\u202e\u2066\u2028\n\t`},
		{terminal.Line("a\x9b\xff"), "a\ufffd\ufffd"},
		{terminal.Text("a\tb\n\x1b"), "a\tb\n" + `\u001b`},
		{terminal.Sprintf("%s\n%q %5.1f %v %v", "a\nb", "\n", 1.25, time.Second, []string{"\n"}), `a\nb` + "\n" + `"\n"   1.2 1s [\n]`},
		{terminal.Sprintf("%v %s", errors.New("a\n\x1b"), terminal.Lines("b\nc")), "a\n" + `\u001b` + " b\nc"},
	} {
		if row[0] != row[1] {
			t.Errorf("got %q, want %q", row[0], row[1])
		}
	}
}

func TestRaw(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	w := terminal.NewWriter(&out)
	n, err := io.WriteString(w, "\x1b")
	_, _ = io.WriteString(terminal.Raw(w), "\x1b\xff")
	if n != 1 || err != nil || out.String() != `\u001b`+"\x1b\xff" {
		t.Errorf("wrote %q: %d, %v", out.String(), n, err)
	}
}

func FuzzJSONKeepsItsValue(f *testing.F) {
	for _, seed := range []string{"\x1b\x7f\u0085\u009b\u202e\ufeff\n", "\\\u202e", "\xff", "\U000e0001"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if line := terminal.Line(text); !utf8.ValidString(line) || strings.ContainsFunc(line, terminal.Unsafe) {
			t.Errorf("%q is unsafe", line)
		}
		var out strings.Builder
		var back string
		err := json.NewEncoder(terminal.NewWriter(&out)).Encode(text)
		if err := errors.Join(err, json.Unmarshal([]byte(out.String()), &back)); err != nil || utf8.ValidString(text) && back != text {
			t.Errorf("%q came back as %q, %v", text, back, err)
		}
	})
}
