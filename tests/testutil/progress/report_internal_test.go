package main

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/meshd/meshd/tests/testutil/check"
)

func TestResultIsPrintedWhileEarlierPackagesRun(t *testing.T) {
	var out strings.Builder

	results := newReport(&out)
	results.add(event{Action: "output", Package: "slow", Test: "TestSlow", Output: "=== RUN   TestSlow\n"})
	results.add(event{Action: "output", Package: "fast", Output: "ok fast\n"})
	results.add(event{Action: "pass", Package: "fast"})

	if out.String() != "ok fast\n" {
		t.Errorf("got %q, want only the result of the finished package", &out)
	}

	results.summarize(0)

	if !strings.Contains(out.String(), "FAIL\tslow\nPackages: 1 passed, 1 failed.") {
		t.Errorf("the interrupted package isn't reported as failed:\n%s", &out)
	}
}

func TestEveryKindOfFailureIsShown(t *testing.T) {
	source := func(tests string) *fstest.MapFile {
		return &fstest.MapFile{Data: []byte("package p\nimport \"testing\"\n" + tests)}
	}

	t.Chdir(t.TempDir())
	check.NoError(t, os.CopyFS(".", fstest.MapFS{
		"go.mod":           {Data: []byte("module example\ngo 1.26\n")},
		"broken/p_test.go": source(`func TestBroken(t *testing.T) { misspelled() }`),
		"crash/p_test.go":  source(`func TestCrash(t *testing.T) { go func() { panic("in the background") }(); select {} }`),
		"mixed/p_test.go": source(`
			func TestGood(t *testing.T) { t.Log("chatter") }
			func TestSkipped(t *testing.T) { t.SkipNow() }
			func TestBad(t *testing.T) { t.Run("row", func(t *testing.T) { t.Error("wrong result") }) }`),
	}))

	var out strings.Builder
	if err := run(&out, []string{"./..."}); err == nil {
		t.Error("the run succeeded")
	}

	for _, want := range []string{
		"undefined: misspelled",
		"panic: in the background",
		"wrong result",
		"FAIL\texample/mixed\n\t\tTestBad/row\n",
		"Packages: 0 passed, 3 failed. Tests: 1 passed,",
		"1 skipped.",
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the output lacks %q:\n%s", want, &out)
		}
	}

	if strings.Contains(out.String(), "chatter") {
		t.Errorf("the output includes the log of a test that passed:\n%s", &out)
	}
}
