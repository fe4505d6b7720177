package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/turns"
)

// report prints the results, and writes the samples to the JSON file.
func (g *guard) report(w io.Writer) error {
	table := harness.Table{
		Title:   "CPU time per request over two hops with mutual TLS, with 95 % confidence intervals",
		Columns: []string{"traffic", "baseline, µs", "checkout ÷ baseline", "control ÷ baseline", "system calls", "result"},
	}
	samples := map[string]map[string][]float64{}
	for _, row := range g.rows {
		c := row.comparison()
		_, why := c.Verdict()
		calls := figure.Missing
		if before, after := row.syscalls[baseline], row.syscalls[candidate]; before > 0 && after > 0 {
			calls = fmt.Sprintf("%.1f → %.1f", before, after)
		}
		table.Rows = append(table.Rows, []string{
			row.title, fmt.Sprintf("%.1f", figure.Of(row.cpu[baseline]).Median), c.Candidate.Text("%.3f"), c.Control.Text("%.3f"), calls, why,
		})
		samples[row.title] = map[string][]float64{}
		for i, c := range g.contenders {
			samples[row.title][c.name] = row.cpu[i]
		}
	}
	head := []string{fmt.Sprintf("%s; baseline %.12s; %d restarts", harness.CPUs(), g.base, len(g.rows[0].cpu[baseline]))}
	if g.plant > 0 {
		head = append(head, fmt.Sprintf("The checkout has a planted slowdown of %g %%.", g.plant))
	}
	if err := harness.WriteText(w, head, []harness.Table{table}); err != nil {
		return err
	}
	summary := map[turns.Verdict]string{
		turns.Pass:         fmt.Sprintf("PASS: the checkout uses at most %.0f %% more CPU time than the baseline.", 100*turns.MaxLoss),
		turns.Fail:         fmt.Sprintf("FAIL: the checkout uses over %.0f %% more CPU time than the baseline.", 100*turns.MaxLoss),
		turns.Inconclusive: "INCONCLUSIVE: the measurements are too noisy for a verdict. Stop other programs, or raise -limit.",
	}
	if _, err := fmt.Fprintf(w, "\n%s\n", summary[g.verdict()]); err != nil || g.json == "" {
		return err
	}
	data, err := json.Marshal(samples)
	if err != nil {
		return err
	}
	return os.WriteFile(g.json, append(data, '\n'), 0o644)
}
