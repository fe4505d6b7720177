package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
)

// event is one line of go test -json; see go doc test2json.
type event struct {
	Action  string
	Package string
	Test    string // empty if the event is about the whole package
	Output  string
}

// report turns events into text. It prints the output of a test only if that test failed or never finished.
type report struct {
	out      io.Writer
	running  map[string][]event // by package
	packages map[string]int     // by result: pass, fail or skip
	tests    map[string]int     // likewise, without subtests
	failures []string
}

func newReport(out io.Writer) *report {
	return &report{out: out, running: map[string][]event{}, packages: map[string]int{}, tests: map[string]int{}}
}

// read consumes events until the end of the stream. Lines that aren't events are printed unchanged.
func (r *report) read(stream io.Reader) error {
	lines := bufio.NewReader(stream)

	for {
		line, err := lines.ReadBytes('\n')

		var e event
		if json.Unmarshal(line, &e) == nil {
			r.add(e)
		} else {
			r.printf("%s", line)
		}

		if errors.Is(err, io.EOF) {
			return nil
		}

		if err != nil {
			return err
		}
	}
}

func (r *report) add(e event) {
	switch e.Action {
	case "build-output":
		r.printf("%s", e.Output)
	case "output":
		r.running[e.Package] = append(r.running[e.Package], e)
	case "pass", "fail", "skip":
		if e.Test == "" {
			r.finishPackage(e.Package, e.Action)
			return
		}

		r.running[e.Package] = append(r.running[e.Package], e)
		if !strings.Contains(e.Test, "/") {
			r.tests[e.Action]++
		}
	}
}

// finishPackage prints a package's result. Packages without tests, whose result is skip, print nothing.
func (r *report) finishPackage(name, result string) {
	events := r.running[name]
	delete(r.running, name)
	r.packages[result]++

	switch {
	case result == "fail":
		r.printFailure(name, events)
	case result == "pass" && len(events) > 0:
		r.printf("%s", events[len(events)-1].Output) // the "ok" line
	}
}

func (r *report) printFailure(name string, events []event) {
	failure := []string{name}
	succeeded := map[string]bool{}

	for _, e := range events {
		if e.Action == "pass" || e.Action == "skip" {
			succeeded[e.Test] = true
		}
	}

	// With -count, one test can both pass and fail.
	for _, e := range events {
		if e.Action == "fail" {
			succeeded[e.Test] = false
			failure = append(failure, e.Test)
		}
	}

	// A crash or timeout fails no test, and its stack trace can be attributed to one that has already passed.
	crashed := len(failure) == 1

	for _, e := range events {
		if crashed || !succeeded[e.Test] {
			r.printf("%s", e.Output)
		}
	}

	r.failures = append(r.failures, strings.Join(failure, "\n\t\t"))
}

// summarize lists the failures again and prints the counts. Packages that were interrupted count as failed.
func (r *report) summarize(elapsed time.Duration) {
	for name := range r.running {
		r.finishPackage(name, "fail")
	}

	r.printf("\n")

	for _, failure := range r.failures {
		r.printf("FAIL\t%s\n", failure)
	}

	r.printf("Packages: %d passed, %d failed. Tests: %d passed, %d failed, %d skipped. Time: %s.\n",
		r.packages["pass"], r.packages["fail"], r.tests["pass"], r.tests["fail"], r.tests["skip"], elapsed.Round(time.Second))
}

// printf ignores write errors, because the exit status carries the result.
func (r *report) printf(format string, args ...any) {
	_, _ = fmt.Fprintf(r.out, format, args...)
}
