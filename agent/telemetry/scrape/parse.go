// Package scrape merges the metrics of the agent, the proxy and applications into one Prometheus
// exposition. A single malformed line fails an entire scrape, so all application output is validated
// first.
//
// It has its own line-based parser, because expfmt rejects much of what Prometheus accepts, does not
// read OpenMetrics, and would reformat the le label.
package scrape

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/prometheus/common/model"
)

const (
	// renamed is the prefix for application metric and label names that are reserved by the mesh or by Prometheus.
	renamed   = "app_"
	maxLabels = 128
	blank     = " \t"
)

// meta holds a family's HELP and TYPE metadata. An empty kind means untyped.
type meta struct{ help, kind string }

// suffixes returns the name suffixes that the family's samples can have.
func (m meta) suffixes() []string {
	switch m.kind {
	case "histogram":
		return []string{"_bucket", "_sum", "_count"}
	case "summary":
		return []string{"_sum", "_count"}
	default:
		return nil
	}
}

// label is a metric label. Its value is still escaped.
type label struct{ name, value string }

type sample struct {
	name     string
	labels   []label
	value    float64
	exemplar string
}

// parser reads the text format and OpenMetrics.
type parser struct {
	app   *Target // nil for the agent and the proxy
	metas map[string]meta
	seen  map[string]bool // the application's series, for deduplication
	out   Exposition
	sample
}

// parse parses text, and fails once the output exceeds limit bytes. Its errors never quote the text, which might not be metrics at all.
func parse(text string, app *Target, limit int) (*Exposition, error) {
	p, number := &parser{app: app, metas: map[string]meta{}, seen: map[string]bool{}}, 0
	for line := range strings.Lines(strings.TrimPrefix(text, "\ufeff")) {
		number++
		if line = strings.TrimSpace(line); line == "" {
			continue
		}
		if comment, ok := strings.CutPrefix(line, "#"); ok {
			p.comment(comment)
		} else if err := p.read(line); err != nil {
			return nil, fmt.Errorf("line %d %w", number, err)
		} else {
			p.add()
		}
		if p.out.size+familySize*len(p.metas) > limit {
			return nil, errTooLarge
		}
	}
	return &p.out, nil
}

// word splits text at the first character that is in ends, and trims the blanks around the first part.
func word(text, ends string) (first, rest string) {
	text = strings.TrimLeft(text, blank)
	if i := strings.IndexAny(text, ends); i >= 0 {
		return text[:i], strings.TrimLeft(text[i:], blank)
	}
	return text, ""
}

// cutQuoted splits text after the quoted string that it starts with. The string's content stays escaped.
func cutQuoted(text string) (content, rest string, ok bool) {
	if !strings.HasPrefix(text, `"`) {
		return "", "", false
	}
	for end := 1; end < len(text); end++ {
		switch text[end] {
		case '\\':
			end++
		case '"':
			return text[1:end], strings.TrimLeft(text[end+1:], blank), true
		}
	}
	return "", "", false
}

// cutName is like word, but also accepts the quoted UTF-8 names of Prometheus 3. It replaces their special characters with
// underscores, as client libraries do for older scrapers.
func cutName(text, ends string) (name, rest string, quoted bool) {
	if name, rest, quoted = cutQuoted(strings.TrimLeft(text, blank)); quoted {
		return model.EscapeName(name, model.UnderscoreEscaping), rest, true
	}
	name, rest = word(text, ends)
	return name, rest, false
}

func (p *parser) comment(line string) {
	keyword, rest := word(line, blank)
	name, rest, _ := cutName(rest, blank)
	switch m := p.metas[name]; {
	case keyword == "HELP":
		p.metas[name] = meta{help: rest, kind: m.kind}
	case keyword == "TYPE" && slices.Contains([]string{"counter", "gauge", "histogram", "summary"}, rest):
		p.metas[name] = meta{help: m.help, kind: rest}
	}
}

var (
	errSample = errors.New("is not a valid sample in the Prometheus text format")
	errLabels = errors.New("has malformed labels")
)

// read parses NAME[{LABELS}] VALUE [TIME] [# EXEMPLAR]. The timestamp is dropped, because the two formats use different units.
func (s *sample) read(line string) (err error) {
	s.name, line = word(line, blank+"{")
	if s.labels = s.labels[:0]; s.name != "" && !model.LegacyValidation.IsValidMetricName(s.name) {
		return errSample
	}
	if rest, ok := strings.CutPrefix(line, "{"); ok {
		if line, err = s.readLabels(rest); err != nil {
			return err
		}
	}
	line, s.exemplar, _ = strings.Cut(line, "#")
	value, time := word(line, blank)
	if s.value, err = strconv.ParseFloat(value, 64); err != nil || s.name == "" || strings.Trim(time, blank+"0123456789.+-eE") != "" {
		return errSample
	}
	return nil
}

// readLabels parses the labels and returns the text after the closing brace.
func (s *sample) readLabels(text string) (string, error) {
	anyQuoted := false
	for len(s.labels) <= maxLabels {
		name, rest, quoted := cutName(text, blank+"=}")
		rest, hasValue := strings.CutPrefix(rest, "=")
		switch {
		case !hasValue && name == "" && strings.HasPrefix(rest, "}"):
			return rest[1:], nil
		case !hasValue && quoted && s.name == "": // a quoted metric name is inside the braces
			s.name, text = name, strings.TrimPrefix(rest, ",")
			continue
		case quoted:
			name, anyQuoted = strings.ReplaceAll(name, ":", "_"), true
		}
		value, rest, ok := cutQuoted(strings.TrimLeft(rest, blank))
		if !hasValue || !ok || !model.LegacyValidation.IsValidLabelName(name) {
			return "", errLabels
		}
		if anyQuoted && s.has(name) { // such as "a.b" and a_b
			name += "_" + strconv.Itoa(len(s.labels))
		}
		if s.has(name) {
			return "", errors.New("has a duplicate label")
		}
		s.labels = append(s.labels, label{name, escape(value, true)})
		text = strings.TrimPrefix(rest, ",")
	}
	return "", fmt.Errorf("has more than %d labels", maxLabels)
}

func (s *sample) has(name string) bool {
	return slices.ContainsFunc(s.labels, func(l label) bool { return l.name == name })
}

var (
	withQuotes    = strings.NewReplacer(`\\`, `\\`, `\n`, `\n`, `\"`, `\"`, `\`, `\\`, `"`, `\"`, "\x00", "\ufffd")
	withoutQuotes = strings.NewReplacer(`\\`, `\\`, `\n`, `\n`, `\"`, `"`, `\`, `\\`, "\x00", "\ufffd")
)

// escape repairs text that is already escaped, so that even the strictest parser accepts it.
func escape(text string, quotes bool) string {
	switch {
	case !strings.ContainsAny(text, "\\\"\x00") && utf8.ValidString(text):
		return text
	case quotes:
		return withQuotes.Replace(strings.ToValidUTF8(text, "\ufffd"))
	default:
		return withoutQuotes.Replace(strings.ToValidUTF8(text, "\ufffd"))
	}
}

// family returns the text-format name and the metadata of the sample's family.
func (p *parser) family() (string, meta) {
	if i := strings.LastIndexByte(p.name, '_'); i > 0 && p.metas[p.name].kind == "" {
		switch m := p.metas[p.name[:i]]; {
		case slices.Contains(m.suffixes(), p.name[i:]):
			return p.name[:i], m
		case m.kind == "counter" && p.name[i:] == "_total": // OpenMetrics naming
			return p.name, m
		}
	}
	return p.name, p.metas[p.name]
}

// add appends the sample to the output.
func (p *parser) add() {
	name, m := p.family()
	if p.app != nil {
		if strings.HasPrefix(p.name, "mesh_") || slices.Contains(prometheusNames, p.name) { // alerts rely on these names
			name, p.name = renamed+name, renamed+p.name
		}
		p.relabel()
	}
	line := append(make([]byte, 0, 256), p.name...)
	for i, l := range p.labels {
		if p.app == nil && (l.name == model.BucketLabel || l.name == model.QuantileLabel) {
			l.value = strings.TrimSuffix(l.value, ".0") // keep the same series as in the text format
		}
		line = append(append(append(append(append(line, "{,"[min(i, 1)]), l.name...), `="`...), l.value...), '"')
	}
	if len(p.labels) > 0 {
		line = append(line, '}')
	}
	if p.app != nil {
		if p.seen[string(line)] {
			return
		}
		p.seen[string(line)], p.exemplar = true, ""
	}
	line = strconv.AppendFloat(append(line, ' '), p.value, 'g', -1, 64)
	if p.exemplar != "" {
		line = append(append(line, " #"...), p.exemplar...)
	}
	if !p.fits(name, m) {
		m.kind = ""
	}
	p.out.add(name, m, append(line, '\n'))
}

var prometheusNames = []string{
	"up", "ALERTS", "ALERTS_FOR_STATE", "scrape_duration_seconds", "scrape_samples_scraped", "scrape_samples_post_metric_relabeling", "scrape_series_added",
}

// fits reports whether the sample is valid for a histogram or summary family, if it is in one. Some parsers fail on invalid samples.
func (s *sample) fits(family string, m meta) bool {
	if m.suffixes() == nil {
		return true
	}
	for _, l := range s.labels {
		if l.name == model.BucketLabel || l.name == model.QuantileLabel {
			if _, err := strconv.ParseFloat(l.value, 64); err != nil || strings.ContainsAny(l.value, "pP_") {
				return false
			}
		}
	}
	switch s.name[len(family):] {
	case "":
		return m.kind == "summary" && s.has(model.QuantileLabel)
	case "_bucket":
		return s.value >= 0 && s.has(model.BucketLabel)
	case "_count":
		return s.value >= 0
	default:
		return true
	}
}

// relabel adds the instance's labels, and renames application labels that conflict with reserved names.
func (p *parser) relabel() {
	p.labels = slices.DeleteFunc(p.labels, func(l label) bool { return l.value == "" }) // empty means absent
	for i, l := range p.labels {
		if slices.Contains([]string{"service", "instance", "node", "exported_instance", "exported_node"}, l.name) || strings.HasPrefix(l.name, "__") {
			for p.has(l.name) {
				l.name = renamed + l.name
			}
			p.labels[i] = l
		}
	}
	p.labels = append(p.labels, label{"instance", p.app.Instance}, label{"service", p.app.Service})
	slices.SortFunc(p.labels, func(a, b label) int { return strings.Compare(a.name, b.name) })
}
