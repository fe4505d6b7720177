package harness_test

import (
	"flag"
	"io"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/bench/harness"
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
	page := harness.Page{
		Title: "Benchmarks", Intro: "What it is.", Date: "2030-01-31",
		Facts: []string{"2 CPUs"}, Tables: tables, Method: []string{"So."}, Usage: "make bench\n",
	}
	want = "# Benchmarks\n\nWhat it is.\n\nMeasured on 2030-01-31:\n\n- 2 CPUs\n" +
		"\n## Writes\n\nIn one round.\n\n| store | writes/s |\n|---|---|\n| meshd | 12 |\n| another | 7 |\n" +
		"\n## Method\n\n- So.\n\n## Run the benchmarks\n\nmake bench\n"
	if diff := cmp.Diff(want, string(page.Markdown())); diff != "" {
		t.Errorf("page (-want +got):\n%s", diff)
	}
}

func TestReplaceTable(t *testing.T) {
	table := func(title, cell string) harness.Table {
		return harness.Table{Title: title, Columns: []string{"result"}, Rows: [][]string{{cell}}}
	}
	page := harness.Page{Tables: []harness.Table{table("A", "1"), table("B", "2"), table("C", "3")}}
	before := string(page.Markdown())

	page.Tables[1] = table("B", "4")
	got, err := page.Tables[1].ReplaceIn(before)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(string(page.Markdown()), got); diff != "" {
		t.Errorf("page (-want +got):\n%s", diff)
	}

	if _, err := table("D", "5").ReplaceIn(before); err == nil {
		t.Error("replaced a section that doesn't exist")
	}
}
