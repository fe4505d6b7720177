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

// guardNote documents the guard on the page that `make bench` writes.
const guardNote = "## Regression guard\n\n" +
	"`make bench-guard` fails if the checkout's mesh-proxy uses over 3 % more CPU time per request than the latest release. It needs two CPUs, the git history, and an otherwise idle machine. " +
	"It measures for at most 150 seconds, and stops earlier if the result is clear.\n\n" +
	"```sh\n" +
	"make bench-guard                       # compare with the latest release\n" +
	"make bench-guard GUARD='-base HEAD~3'  # compare with another commit\n" +
	"make bench-guard GUARD='-plant 5'      # slow the checkout down by 5 %: this must fail\n" +
	"```\n\n" +
	"- **Contenders:** the baseline, the checkout, and a second copy of the baseline as a control. All are built with the same toolchain and flags, and run as two hops with mutual TLS and the configuration above, but with two endpoints per cluster. " +
	"The proxies are pinned to one CPU, and the client and the backend to another.\n" +
	"- **Turns:** a machine's speed drifts within seconds, so the contenders take turns of 2 to 5 ms on open connections, in shuffled order. " +
	"A turn is 32 requests on 16 HTTP/1.1 connections, or 64 requests on 4 HTTP/2 connections, with responses of 100 B. Short turns cost extra, so use only the ratios.\n" +
	"- **Samples:** two processes of the same program can differ by 3 %, so the proxies restart for every sample. A sample is their CPU time for 64 turns, from the kernel's nanosecond clock, and includes garbage collection.\n" +
	"- **Ratios** are Hodges-Lehmann estimates over the samples, with 95 % confidence intervals. `bin/bench-guard.json` has every sample.\n" +
	"- **System calls** are counted with strace, if it is installed, for one request at a time. Waits and scheduler calls don't count. `TestSyscallsPerRequest` asserts these counts in CI.\n" +
	"- **A planted slowdown** is a build overlay. It makes each proxy spin on the request path for that share of its CPU time.\n\n" +
	"| result | when | exit code of `bin/bench guard` |\n|---|---|---|\n" +
	"| pass | each control is within 2 %, and each interval of the checkout ends at or below 1.03 | 0 |\n" +
	"| fail | for one protocol, the control is within 2 %, and the checkout's whole interval is above 1.03 | 1 |\n" +
	"| inconclusive | neither, when the time is up. Stop other programs, or add `-limit 10m` | 3 |\n"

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
