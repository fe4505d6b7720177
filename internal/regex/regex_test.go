package regex_test

import (
	"math/rand/v2"
	"regexp"
	"regexp/syntax"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/internal/regex"
)

func whole(t *testing.T, text string) *regexp.Regexp {
	t.Helper()
	e, err := regex.Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	re, err := e.Whole()
	if err != nil {
		t.Fatal(err)
	}
	return re
}

func liveHeap() int {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return int(m.HeapAlloc)
}

// TestCostCoversMemory reads the live heap, so no test of this package may run in parallel.
func TestCostCoversMemory(t *testing.T) {
	var optional strings.Builder
	for r := range rune(300) {
		optional.WriteString(string(0x100+2*r) + "?")
	}
	for _, text := range []string{
		`/v1/(users|orders)/[0-9a-f-]{36}`, `/r/\pL{900}`, `\pL{1,400}`, `(\pL|\pN){300}`, `\pL+`, `\pL+(-\pL+)*`, `a{1000}b{990}`, `(?i)[a-z]{1,400}`,
		optional.String(), strings.Repeat(`\pL`, 50), strings.Repeat("[ab]", 250), strings.Repeat("(a)", 300), strings.Repeat("a.", 500),
	} {
		kept := make([]*regexp.Regexp, 16)
		before := liveHeap()
		for i := range kept {
			kept[i] = whole(t, text)
		}
		took, cost := (liveHeap()-before)/len(kept), regex.Cost(text)
		runtime.KeepAlive(kept)
		if took > cost || cost > regex.MaxExpression {
			t.Errorf("%.40s takes %d bytes and costs %d", text, took, cost)
		}
	}
}

// TestOrdinaryExpressionsKeepTheFastMatcher checks that only large expressions lose the one-pass matcher.
func TestOrdinaryExpressionsKeepTheFastMatcher(t *testing.T) {
	for _, text := range []string{`/v1/(users|orders|carts)/[0-9a-f-]{36}(/items/\d+)?`, `[\w.-]{1,255}`, `(?i)bearer [a-z0-9._-]+`, `/wiki/\pL+(-\pL+)*`} {
		if got, want := whole(t, text).String(), `\A(?:`+text+`)\z`; got != want {
			t.Errorf("compiled %s, want %s", got, want)
		}
	}
}

// TestMeaningIsKept compares generated expressions, large and small, with what earlier releases compiled.
func TestMeaningIsKept(t *testing.T) {
	parts := []string{"a", "b", "é", "|", "*", "?", "+", "{2}", "{0,40}", "{999}", `\pL`, `\pL{0,30}`, "(", ")", "(?i)", "^", "$", `\Q`, `\E`, `\\`, `\`, "(?:)", "."}
	random := rand.New(rand.NewPCG(1, 2))
	for range 2000 {
		text := ""
		for range 1 + random.IntN(6) {
			text += parts[random.IntN(len(parts))]
		}
		_, err := regex.Parse(text)
		tree, invalid := syntax.Parse(text, syntax.Perl)
		if invalid != nil {
			if err == nil {
				t.Fatalf("%s was accepted", text)
			}
			continue
		}
		if program, _ := syntax.Compile(tree.Simplify()); (len(program.Inst) > 2000) != (err != nil) {
			t.Fatalf("%s has %d steps: %v", text, len(program.Inst), err)
		}
		if err != nil {
			continue
		}
		plain := text
		if strings.Contains(text, `\Q`) {
			plain = tree.String()
		}
		got, want := whole(t, text), regexp.MustCompile(`\A(?:`+plain+`)\z`)
		for _, input := range []string{"", "a", "A", "ab", "aa", "éa", "a\n", "1a", "a1", `\`, "a|", "*"} {
			if got.MatchString(input) != want.MatchString(input) {
				t.Fatalf("%s on %q: got %t", text, input, got.MatchString(input))
			}
		}
	}
}

func TestCheck(t *testing.T) {
	for _, c := range []struct {
		name, text string
		times      int
		want       string
	}{
		{"a full route of ordinary expressions", `/v1/(users|orders)/[0-9a-f-]{36}/items/\d+`, 4 * 128, ""},
		{"one wide range without case", `(?i)[\x{80}-\x{10FFFF}]+`, 1, ""},
		{"many repetitions", `/r/\pL{900}`, 96, "limit for one resource"},
		{"many classes", strings.Repeat(`\pL`, 340), 1, "the limit is 512 KiB"},
		{"slow case folding", "(?i)[" + strings.Repeat("B-\U0001e942", 160) + "]", 1, "the limit is 512 KiB"},
		{"a huge program", "(?:" + strings.Repeat("a", 900) + "){1000}", 1, "the limit is 512 KiB"},
	} {
		_, _, err := regex.Check(slices.Repeat([]regex.Field{{Text: c.text}}, c.times))
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.name, err, c.want)
		}
	}
}

func TestFields(t *testing.T) {
	type condition struct {
		Exact string `json:"exact"`
		Regex string `json:"regex,omitempty"`
	}
	type rule struct {
		PathRegex string      `json:"path_regex"`
		Headers   []condition `json:"headers"`
	}
	spec := struct {
		Rules []*rule           `json:"rules"`
		Meta  map[string]string `json:"meta"`
	}{[]*rule{nil, {"a", []condition{{Exact: "b"}, {Regex: "c"}}}}, map[string]string{"Regex": "d"}}
	if diff := cmp.Diff([]regex.Field{{Path: "rules[1].path_regex", Text: "a"}, {Path: "rules[1].headers[1].regex", Text: "c"}}, regex.Fields(spec)); diff != "" {
		t.Error(diff)
	}
}
