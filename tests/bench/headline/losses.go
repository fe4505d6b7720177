package headline

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/tests/bench/figure"
)

// loss is a metric of a workload in which a peer beats mesh-proxy.
type loss struct {
	workload, metric, peer string
	// ratio is how many times better the peer is, and amount is how the README states that.
	ratio  float64
	amount string
	// inconclusive marks a comparison that could be a loss, but has no ratio.
	inconclusive bool
}

// isPeer reports whether a column or contender is another proxy. Unknown names are, so that new peers count.
func isPeer(name string) bool {
	return !slices.Contains([]string{"traffic", "figure", "direct", mesh, control, "base", "reference", "round-robin"}, name)
}

// losses returns every loss on the proxy page. A table that it can't interpret is an error, because it could hide one.
func (p *page) losses() []loss {
	withoutRanking := []string{
		"Load distribution", // only checks that the CPU comparison is fair
		"Handshakes",        // likewise
		"Optional features", // has no peers
		"Idle host",         // has no peers
		"Regression guard",  // has no results
	}

	var all []loss

	for _, r := range p.rows {
		workload := r.cells[0]

		switch {
		case r.table == httpTable || r.table == tcpTable || r.table == "Warm-up":
			all = append(all, p.ratioLosses(r, ratioPrefix, workload, "CPU")...)
		case r.table == "Ingress gateway":
			all = append(all, p.ratioLosses(r, ratioPrefix, r.table+", "+workload, "CPU")...)
		case r.table == latencyTable:
			all = append(all, p.latencyLosses(r)...)
		case r.table == "Memory":
			all = append(all, p.memoryLosses(r)...)
		case r.table == "Slow and failing instances":
			all = append(all, p.failureLosses(r)...)
		case !slices.Contains(withoutRanking, r.table):
			p.errorf("can't check row %q of the unknown table %q for losses: add the table to losses.go", workload, r.table)
		}
	}

	return all
}

// ratioLosses checks a row of ratios, whose columns are named by a prefix and a contender.
func (p *page) ratioLosses(r row, prefix, workload, metric string) (found []loss) {
	for _, column := range r.columns {
		peer, ok := strings.CutPrefix(column, prefix)
		cell := r.get(column)
		if !ok || !isPeer(peer) || cell == figure.Missing {
			continue
		}

		candidate := loss{workload: workload, metric: metric, peer: peer, inconclusive: cell == figure.Inconclusive}
		d := directionOf(metric)

		switch {
		case candidate.inconclusive:
			found = append(found, candidate)
		case p.compareRatio(cell, d) == lost:
			ratio := p.number(cell)
			candidate.ratio, candidate.amount = max(ratio, 1/ratio), times(ratio)
			found = append(found, candidate)
		}
	}

	return found
}

func directionOf(metric string) direction {
	if strings.HasSuffix(metric, "/s") {
		return higherIsBetter
	}

	return lowerIsBetter
}

func (p *page) latencyLosses(r row) (found []loss) {
	workload, metric := r.cells[0], p.cell(r, "figure")
	if name, ok := strings.CutPrefix(metric, "ratio of "); ok {
		return p.ratioLosses(r, "", workload, strings.Replace(name, "medians", "median", 1))
	}

	// Added latencies repeat the absolute ones, and the client's delay isn't a proxy's result.
	if strings.HasPrefix(metric, "added ") || strings.HasPrefix(metric, "client's own delay") {
		return nil
	}

	// A ratio has an interval, so it takes precedence.
	for _, name := range []string{metric, metric + "s", "added " + metric + "s"} {
		if _, ok := p.lookup(r.table, workload, "ratio of "+name); ok {
			return nil
		}
	}

	for _, peer := range r.columns {
		candidate := loss{workload: workload, metric: metric, peer: peer}
		found = append(found, p.valueLoss(candidate, directionOf(metric), r.get(peer), r.get(mesh), r.get(control))...)
	}

	return found
}

func (p *page) memoryLosses(r row) (found []loss) {
	peer := r.cells[0]
	if !isPeer(peer) {
		return nil
	}

	ours, second := p.row(r.table, mesh), p.row(r.table, control)
	for _, metric := range r.columns[1:] {
		candidate := loss{workload: "idle memory", metric: metric, peer: peer}
		found = append(found, p.valueLoss(candidate, lowerIsBetter, r.get(metric), ours.get(metric), second.get(metric))...)
	}

	return found
}

// failureLosses checks the results that a caller notices. This table has no control, so every difference counts.
func (p *page) failureLosses(r row) []loss {
	compare := func(column, metric string, d direction) []loss {
		ours := p.cell(p.row(r.table, r.cells[0], mesh), column)
		candidate := loss{workload: "instances: " + r.cells[0], metric: metric, peer: p.cell(r, "proxy")}

		return p.valueLoss(candidate, d, r.get(column), ours, ours)
	}

	return append(compare("success rate", "success rate", higherIsBetter), compare("p99, ms", "p99", lowerIsBetter)...)
}

// valueLoss completes and returns a candidate if the peer's cell beats mesh-proxy's and the control's.
func (p *page) valueLoss(candidate loss, d direction, peerCell, ourCell, controlCell string) []loss {
	if !isPeer(candidate.peer) || peerCell == figure.Missing || ourCell == figure.Missing {
		return nil
	}

	peer, ours, sign := p.number(peerCell), p.number(ourCell), float64(d)
	if !beatsBoth(sign*peer, sign*ours, sign*p.number(controlCell)) {
		return nil
	}

	candidate.ratio = max(ours, peer) / min(ours, peer)
	candidate.amount = times(candidate.ratio)
	if d == higherIsBetter {
		candidate.amount = strings.ReplaceAll(ourCell+" vs. "+peerCell, " %", "%")
	}

	return []loss{candidate}
}

// times formats a ratio, with an extra digit if it is small.
func times(ratio float64) string {
	if ratio < 1.1 {
		return fmt.Sprintf("%.2f×", ratio)
	}

	return fmt.Sprintf("%.1f×", ratio)
}

// writeInconclusive names the comparisons that could hide a loss.
func writeInconclusive(out *strings.Builder, losses []loss) {
	var names []string
	for _, l := range losses {
		if l.inconclusive {
			names = append(names, fmt.Sprintf("%s (%s)", title(l.workload), l.metric))
		}
	}

	if len(names) > 0 {
		fmt.Fprintf(out, "These comparisons are inconclusive:\n\n- %s\n\n", strings.Join(slices.Compact(names), "\n- "))
	}
}

// writeLosses writes a row for each workload that mesh-proxy loses.
func writeLosses(out *strings.Builder, losses []loss) {
	losses = slices.DeleteFunc(slices.Clone(losses), func(l loss) bool { return l.inconclusive })
	if len(losses) == 0 {
		return
	}

	out.WriteString("Another proxy wins these workloads. Median, p90 and p99 are latencies. " +
		"The *-h2* peers use HTTP/2 between the hops, and Envoy-30s ejects failing instances for 30 seconds.\n\n" +
		"| Workload | Winner | mesh-proxy, compared with the winner |\n|---|---|---|\n")

	for _, workload := range groupBy(losses, func(l loss) string { return l.workload }) {
		var largest []loss
		for _, metric := range groupBy(workload, func(l loss) string { return l.metric }) {
			largest = append(largest, slices.MaxFunc(metric, func(a, b loss) int { return cmp.Compare(a.ratio, b.ratio) }))
		}

		for _, wins := range groupBy(largest, func(l loss) string { return l.peer }) {
			var amounts []string
			for _, l := range wins {
				amounts = append(amounts, l.metric+" "+l.amount)
			}

			fmt.Fprintf(out, "| %s | %s | %s |\n", title(wins[0].workload), wins[0].peer, strings.Join(amounts, ", "))
		}
	}

	out.WriteString("\n")
}

// groupBy groups losses by a key, in order of first appearance.
func groupBy(losses []loss, key func(loss) string) (groups [][]loss) {
	for _, l := range losses {
		i := slices.IndexFunc(groups, func(group []loss) bool { return key(group[0]) == key(l) })
		if i < 0 {
			groups = append(groups, []loss{l})
		} else {
			groups[i] = append(groups[i], l)
		}
	}

	return groups
}
