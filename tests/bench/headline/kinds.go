package headline

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// kinds groups related workloads. The first match wins.
var kinds = []struct {
	workloads *regexp.Regexp
	name      string
}{
	{regexp.MustCompile(`, warm-up$`), "Proxy warm-up"},
	{regexp.MustCompile(`^Ingress gateway, new connection`), "Gateway TLS handshakes"},
	{regexp.MustCompile(`cold|very first|burst of 100`), "Cold TCP connections and first bursts"},
	{regexp.MustCompile(`^next to .*downloads`), "Requests next to downloads"},
	{regexp.MustCompile(`^1% loss`), "Packet loss"},
	{regexp.MustCompile(`^realistic, 50 instances`), "HTTP/1.1 to 50 instances"},
}

// kind names the kind of workload. Any other workload is a kind of its own, so that no loss is left out.
func (l loss) kind() string {
	for _, kind := range kinds {
		if kind.workloads.MatchString(l.workload) {
			return kind.name
		}
	}

	return l.workload
}

// quantity names the metric, without distinguishing between latency percentiles.
func (l loss) quantity() string {
	if slices.Contains([]string{"median", "added median", "p90", "p99"}, l.metric) {
		return "latency"
	}

	return l.metric
}

// writeLosses lists each kind of workload that mesh-proxy loses, and then the other kinds that could hide a loss.
func writeLosses(out *strings.Builder, losses []loss) {
	var items, inconclusive []string
	for _, group := range groupBy(losses, loss.kind) {
		kind := group[0].kind()
		certain := slices.DeleteFunc(slices.Clone(group), func(l loss) bool { return l.inconclusive })
		if len(certain) == 0 {
			var metrics []string
			for _, same := range groupBy(group, func(l loss) string { return l.metric }) {
				metrics = append(metrics, same[0].metric)
			}
			inconclusive = append(inconclusive, strings.Join(metrics, " and ")+" of "+kind)
			continue
		}

		items = append(items, fmt.Sprintf("- %s: %s\n", kind, describeWorst(certain)))
	}

	if len(items) > 0 {
		out.WriteString("mesh-proxy's worst losses, against each workload's winner:\n\n")
		out.WriteString(strings.Join(items, "") + "\n")
	}
	if len(inconclusive) > 0 {
		fmt.Fprintf(out, "Inconclusive: %s.\n\n", strings.Join(inconclusive, "; "))
	}
}

// describeWorst states the largest loss in each quantity, and who wins it.
func describeWorst(losses []loss) string {
	var worst []loss
	for _, group := range groupBy(losses, loss.quantity) {
		worst = append(worst, slices.MaxFunc(group, func(a, b loss) int { return cmp.Compare(a.ratio, b.ratio) }))
	}

	var parts []string
	for _, wins := range groupBy(worst, func(l loss) string { return product(l.peer) }) {
		for _, l := range wins {
			parts = append(parts, l.quantity()+" "+l.amount)
		}
		parts[len(parts)-1] += " (" + product(wins[0].peer) + ")"
	}

	return strings.Join(parts, ", ")
}

// product returns a contender's name without its configuration, such as HAProxy for HAProxy-h2.
func product(contender string) string {
	name, _, _ := strings.Cut(contender, "-")
	return name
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
