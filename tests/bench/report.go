package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
)

// report is everything that was measured, as it is written as JSON.
type report struct {
	Suite      suite           `json:"suite,omitempty"`
	Parameters parameters      `json:"parameters"`
	Date       string          `json:"date"`
	Took       time.Duration   `json:"took"`
	Machine    string          `json:"machine"`
	Versions   []string        `json:"versions"`
	Notes      []string        `json:"notes,omitempty"`
	Failed     []string        `json:"failed,omitempty"`
	Rows       []*rowResult    `json:"rows,omitempty"`
	Memory     []memoryResult  `json:"memory,omitempty"`
	Outliers   []outlierResult `json:"outliers,omitempty"`
}

func newReport(ctx context.Context, o options) *report {
	r := &report{Parameters: o.parameters, Date: time.Now().UTC().Format(time.DateOnly), Notes: o.absent}
	r.Suite = o.suite
	r.Machine = fmt.Sprintf("%s, %s, %s", harness.CPUs(), harness.FirstLine(ctx, "uname", "-sr"), o.setting)
	r.Versions = []string{harness.FirstLine(ctx, o.mesh.proxy, "--version") + ", " + runtime.Version()}
	if o.takes(baseName) {
		r.Versions = append(r.Versions, baseName+": "+harness.FirstLine(ctx, o.base.proxy, "--version"))
	}
	for _, p := range []struct {
		takes         bool
		program, flag string
	}{
		{o.takes(haproxyName) || o.takes(haproxyH2Name), o.haproxy, "-v"},
		{o.takes(envoyName) || o.takes(envoyH2Name), o.envoy, "--version"},
		{o.takes(nginxName), "nginx", "-v"},
		{o.takes(nghttpxName), o.nghttpx, "--version"},
	} {
		if p.takes {
			line := harness.FirstLine(ctx, p.program, p.flag)
			r.Versions = append(r.Versions, strings.Replace(line, p.program+"  version", envoyName, 1))
		}
	}
	if o.takes(ztunnelName) {
		r.Versions = append(r.Versions, ztunnelName+": "+harness.FirstLine(ctx, o.ztunnel, "version"))
	}
	return r
}

// fail records a measurement that couldn't be made.
func (r *report) fail(what string) {
	fmt.Fprintln(os.Stderr, "bench: failed:", what)
	r.Failed = append(r.Failed, what)
}

// failures returns the failures of the run and of all rows.
func (r *report) failures() []string {
	all := slices.Clone(r.Failed)
	for _, result := range r.Rows {
		all = append(all, result.Failed...)
	}
	return all
}

// facts describe the machine, the programs, and how far the run can be trusted.
func (r *report) facts() []string {
	out := slices.Concat([]string{r.Machine}, r.Versions, r.Notes, r.noise(), r.inconclusiveRows(), []string{"duration: " + r.Took.String()})
	for _, what := range r.failures() {
		out = append(out, "failed: "+strings.ReplaceAll(what, "\n", " "))
	}
	return out
}

// noise says what disturbed the samples.
func (r *report) noise() (out []string) {
	var taken, used int
	var others float64
	var stolen []string
	for _, result := range r.Rows {
		samples := result.used()
		taken, used = taken+len(result.Samples), used+len(samples)
		if !result.row.lossy { // wirefilter would count as another process
			for _, s := range samples {
				others += s.Others
			}
		}
		if slices.ContainsFunc(samples, sample.disturbed) {
			stolen = append(stolen, result.Name)
		}
	}
	if used == 0 {
		return nil
	}
	out = append(out, fmt.Sprintf("%d samples, not counting %d that were discarded for steal time; other processes used %.0f%% of the CPU time",
		used, taken-used, 100*others/float64(used)))
	if len(stolen) > 0 {
		out = append(out, fmt.Sprintf("warning: steal time was above %.0f%% in samples that were kept for: %s", 100*maxStolen, strings.Join(stolen, ", ")))
	}
	return out
}

// inconclusiveRows names the figures that have no ratios, and says why.
func (r *report) inconclusiveRows() (out []string) {
	var few, disagreeing []string
	for _, result := range r.Rows {
		if result.lacksSamples() {
			few = append(few, fmt.Sprintf("%s (%d)", result.Name, len(result.Samples)))
			continue
		}

		for _, m := range result.row.metrics() {
			if !result.controlAgrees(m) {
				disagreeing = append(disagreeing, fmt.Sprintf("%s (%s)", result.Name, m.name))
			}
		}
	}

	if len(few) > 0 {
		out = append(out, "inconclusive, with too few samples: "+strings.Join(few, ", "))
	}
	if len(disagreeing) > 0 {
		out = append(out, "inconclusive, because the control disagrees: "+strings.Join(disagreeing, ", "))
	}
	return out
}

// readReport reads the samples that a run has saved.
func readReport(path string) (*report, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	var r report
	if err := json.Unmarshal(data, &r); err != nil {
		return nil, err
	}
	if r.Parameters == (parameters{}) {
		return nil, errors.New("it has no parameters; pass a file that this benchmark wrote with -json")
	}

	known := r.Suite.rows()
	for _, result := range r.Rows {
		i := slices.IndexFunc(known, func(w row) bool { return w.name == result.Name })
		if i < 0 {
			return nil, fmt.Errorf("unknown row %q; use the commit that measured it", result.Name)
		}
		result.row = known[i]
	}
	return &r, nil
}

// render reports an earlier run.
func render(o options) error {
	r, err := readReport(o.render)
	if err != nil {
		return fmt.Errorf("read the samples in %s: %w", o.render, err)
	}
	return r.write(os.Stdout, o)
}

// write prints the report, and writes the page if that was asked for.
func (r *report) write(w io.Writer, o options) error {
	lines := r.facts()
	for _, result := range r.Rows {
		for _, c := range result.Configs {
			if o.verbose {
				lines = append(lines, fmt.Sprintf("\n# %s: %s\n%s", result.Name, c.Name, c.Text))
			}
		}
	}

	published, others := r.tables()

	// The files come first, so that a closed terminal doesn't lose the results.
	return errors.Join(
		o.files.WriteSection(r.pageSection()),
		r.updatePage(o.update),
		harness.WriteText(w, lines, append(published, others...)),
	)
}
