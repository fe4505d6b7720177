package harness_test

import (
	"flag"
	"io"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestParse(t *testing.T) {
	for _, test := range []struct {
		args   string
		rounds int
		only   []string
		code   int
	}{
		{"", 9, []string{"Reads", "writes"}, 0},
		{"-quick", 3, []string{"writes"}, 0},
		{"-quick -rounds 5 -only reads", 5, []string{"Reads"}, 0},
		{"-only writes,READS", 9, []string{"writes", "Reads"}, 0},
		{"-help", 9, []string{"Reads", "writes"}, 0},
		{"-only none", 9, nil, 2},
	} {
		fs := flag.NewFlagSet("bench", flag.ContinueOnError)
		fs.SetOutput(io.Discard)
		var only []string
		harness.Choice(fs, &only, "only", "what to measure", "Reads", "writes")
		rounds, quick := fs.Int("rounds", 9, ""), fs.Bool("quick", false, "")
		err := harness.Parse(fs, strings.Fields(test.args), quick, map[string]string{"rounds": "3", "only": "writes"})
		if code := harness.ExitCode("bench", err); code != test.code || *rounds != test.rounds || !cmp.Equal(only, test.only) {
			t.Errorf("%q: exit code %d, %d rounds of %q, error %v", test.args, code, *rounds, only, err)
		}
	}
}

func TestReport(t *testing.T) {
	tables := []harness.Table{
		{Title: "Empty", Columns: []string{"what"}},
		{Title: "Writes", Intro: "In one round.", Columns: []string{"store", "writes/s"}, Rows: [][]string{{"meshd", "12"}, {"another", "7"}}},
	}
	var text strings.Builder
	if err := harness.WriteText(&text, []string{"2 CPUs"}, tables); err != nil {
		t.Fatal(err)
	}
	want := "2 CPUs\n\nWrites\nIn one round.\nstore    writes/s\nmeshd    12\nanother  7\n"
	if diff := cmp.Diff(want, text.String()); diff != "" {
		t.Errorf("text (-want +got):\n%s", diff)
	}
	section := harness.Section{Title: "Servers", Intro: "What it is.", Date: "2030-01-31", Facts: []string{"2 CPUs"}, Tables: tables}
	want = "## Servers\n\nWhat it is.\n\nMeasured on 2030-01-31:\n\n- 2 CPUs\n" +
		"\n### Writes\n\nIn one round.\n\n| store | writes/s |\n|---|---|\n| meshd | 12 |\n| another | 7 |\n"
	if diff := cmp.Diff(want, section.Markdown()); diff != "" {
		t.Errorf("section (-want +got):\n%s", diff)
	}
}

func TestWithout(t *testing.T) {
	table := harness.Table{
		Columns: []string{"proxy", "samples", "CPU"},
		Rows:    [][]string{{"ours", "6", "1"}, {"control", "6", "2"}, {"theirs", "7", "3"}},
	}
	want := harness.Table{Columns: []string{"proxy", "CPU"}, Rows: [][]string{{"ours", "1"}, {"theirs", "3"}}}
	if diff := cmp.Diff(want, table.Without("samples", "control")); diff != "" {
		t.Errorf("table (-want +got):\n%s", diff)
	}
}

func TestSectionLeavesTheRestOfThePage(t *testing.T) {
	const (
		top    = "# Page\n\n## Proxy\n\n### B\n\nanother benchmark's table\n\n"
		old    = "## Servers\n\nold run\n\n### A\n\nold A\n\n"
		bottom = "\n## Method\n\nWritten by hand.\n"
		page   = top + old + "### B\n\nold B\n" + bottom
		newB   = "### B\n\nThis table was measured separately, on 2030-01-31: v9; 2 CPUs.\n\n| result |\n|---|\n| 4 |\n"
	)
	section := harness.Section{
		Title: "Servers", Intro: "New.", Date: "2030-01-31", Facts: []string{"v9", "2 CPUs"},
		Tables: []harness.Table{{Title: "A"}, {Title: "B", Columns: []string{"result"}, Rows: [][]string{{"4"}}}},
	}
	update := func(page string) string { return check.Must(section.UpdateIn(page)) }

	for name, test := range map[string]struct{ got, want string }{
		"replace":         {section.ReplaceIn(page), top + section.Markdown() + bottom},
		"append":          {section.ReplaceIn(top), top + section.Markdown()},
		"create":          {section.ReplaceIn(""), section.Markdown()},
		"replace a table": {update(page), top + old + newB + bottom},
		"add a table":     {update(top + old + bottom), top + old + newB + bottom},
	} {
		if diff := cmp.Diff(test.want, test.got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}

	if _, err := section.UpdateIn(top); err == nil {
		t.Error("updated a section that doesn't exist")
	}
}
