package traffic

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// A Guard is a threshold that the new version must meet during a rollout: its metric must stay below Factor
// times the old version's metric, plus Offset.
type Guard struct {
	// Quantile is the latency quantile to check, with latency in seconds. If it is 0, the metric is the fraction of attempts that fail.
	Quantile       float64
	Factor, Offset float64
	// ClientErrors makes the metric the fraction of attempts that get a 4xx response.
	ClientErrors bool
}

var guardPattern = regexp.MustCompile(`^(?:errors|4xx|p([1-9]\d(?:\.\d{1,2})?))<(old[+*])?(\d{1,9}(?:\.\d{1,9})?)(%|ms|s|m)?$`)

// ParseGuard reads "errors<1%", "p99<300ms", "errors<old+0.5%", "4xx<old+5%", "p95<old+20ms" or "p50<old*1.5".
func ParseGuard(text string) (Guard, error) {
	m := guardPattern.FindStringSubmatch(strings.ReplaceAll(text, " ", ""))
	if m == nil {
		return Guard{}, fmt.Errorf("invalid guard %q: specify a single threshold, such as \"errors<1%%\", \"p99<300ms\", \"4xx<old+5%%\" or \"p95<old*1.5\"", text)
	}
	percentile, _ := strconv.ParseFloat(m[1], 64) // 0 for errors
	number, _ := strconv.ParseFloat(m[3], 64)     // already validated by the pattern
	g, relation, unit := Guard{Quantile: percentile / 100, ClientErrors: strings.HasPrefix(m[0], "4xx")}, m[2], m[4]
	if relation == "old+" {
		g.Factor = 1
	}
	switch d, err := time.ParseDuration(m[3] + unit); {
	case g.Quantile == 0 && (relation == "old*" || unit != "%" || number == 0 || number >= 100):
		return Guard{}, fmt.Errorf("invalid guard %q: use a percentage above 0 and below 100, as in \"errors<1%%\" or \"errors<old+0.5%%\"", text)
	case g.Quantile == 0:
		g.Offset = number / 100
	case relation == "old*" && (unit != "" || number <= 1):
		return Guard{}, fmt.Errorf("invalid guard %q: use a factor greater than 1, as in \"p99<old*1.5\"", text)
	case relation == "old*":
		g.Factor = number
	case err != nil || d < time.Millisecond:
		return Guard{}, fmt.Errorf("invalid guard %q: use a duration of at least 1ms, as in \"p99<300ms\"", text)
	default:
		g.Offset = d.Seconds()
	}
	return g, nil
}
