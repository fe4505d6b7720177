package consulimport

import (
	"cmp"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"unicode"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/platform/consul"
)

// The effects of a Note.
const (
	Changed = "changed"
	Dropped = "dropped"
)

// A Note is one entry in the import report. It never includes the value of an unrecognized field, which could
// be a secret.
type Note struct {
	Effect string `json:"effect"`
	Where  string `json:"where"`
	Field  string `json:"field,omitempty"`
	Text   string `json:"text"`
	// Difference is the name of a consul.Difference, if the note prevents a match.
	Difference string `json:"difference,omitempty"`
	Remedy     string `json:"remedy,omitempty"`
	// Harmless is set if what was dropped can't change an outcome, or is compared separately. Anything else that is
	// dropped prevents a match.
	Harmless bool `json:"harmless,omitzero"`

	// authorizes is as Unknown.DroppedAuthorization.
	authorizes bool
	// unsafe is as consul.Difference.Unsafe.
	unsafe bool
}

func (t *translator) reportNames() {
	for _, key := range slices.Sorted(maps.Keys(t.spellings)) {
		kind, _, _ := strings.Cut(key, " ")
		for _, name := range slices.Sorted(maps.Keys(t.spellings[key])) {
			if label := t.label(kind, name); label != name {
				t.Notes = append(t.Notes, Note{Effect: Changed, Where: kind + " " + name, Text: "renamed to " + label + ": names may contain only a-z, 0-9 and -"})
			}
		}
	}
}

func printable(text string) string {
	return strings.Join(strings.FieldsFunc(text, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) }), " ")
}

// oneLine sanitizes and truncates text for use as a description.
func oneLine(text string) string {
	const limit = 256
	return abbrev.Text(printable(text), limit)
}

// Paths within the output directory.
const (
	ManifestsFolder = "mesh"
	HostsFolder     = "hosts"
	PeersFile       = "peers.yaml"
	ReportFile      = "report.md"
	// NodeChecksFile is in a host's services.d, and has no extension. No service's file can have an underscore.
	NodeChecksFile = "node_checks"
)

// Specs returns the values of resources.
func Specs(resources []manifest.Resource) (all []any) {
	for _, r := range resources {
		all = append(all, r.Value)
	}
	return all
}

// Files returns manifests, service definitions and the report, by their relative paths.
func (r *Result) Files(v Verdict) (map[string][]byte, error) {
	files, parts := map[string][]byte{ReportFile: r.reportText(v)}, map[string]int{}
	add := func(name string, document []byte) {
		file := func() string { return strings.TrimSuffix(fmt.Sprint(name, ".", parts[name]), ".0") + ".yaml" }
		if len(files[file()])+len(document) > manifest.MaxSize/2 {
			parts[name]++
		}
		files[file()] = append(append(files[file()], "---\n"...), document...)
	}
	for _, resource := range r.Resources {
		document, err := resource.YAML()
		if err != nil {
			return nil, err
		}
		add(path.Join(ManifestsFolder, resource.Kind), document)
	}
	for node, definitions := range r.Definitions {
		for _, d := range definitions {
			document, err := manifest.YAML(d)
			if err != nil {
				return nil, err
			}
			add(path.Join(HostsFolder, node, "services.d", consul.Label(d.Ref().Short())), document)
		}
	}
	for node, checks := range r.NodeChecks {
		for _, c := range checks {
			document, err := manifest.Resource{Kind: manifest.NodeCheckKind, Name: c.Name, Value: c}.YAML()
			if err != nil {
				return nil, err
			}

			add(path.Join(HostsFolder, node, "services.d", NodeChecksFile), document)
		}
	}

	if len(r.Peers) > 0 {
		file, err := r.peersFile()
		if err != nil {
			return nil, err
		}
		files[PeersFile] = file
	}
	return files, nil
}

func (r *Result) reportText(v Verdict) []byte {
	out := fmt.Appendf(nil, "# Import from Consul\n\nCompared with Consul: %s.\n", v.Summary())
	if r.Datacenter != "" {
		out = fmt.Appendf(out, "\nDatacenter: %s. Other datacenters: %s.\n", printable(r.Datacenter),
			cmp.Or(printable(strings.Join(r.federation.datacenters, ", ")), "none"))
	}
	table := func(title string, header []string, rows [][]string) {
		if len(rows) == 0 {
			return
		}
		out = fmt.Appendf(out, "\n## %s\n\n", title)
		escape := strings.NewReplacer("|", `\|`, "*", `\*`, "<", `\<`)
		for _, row := range slices.Concat([][]string{header, slices.Repeat([]string{"---"}, len(header))}, rows) {
			for _, cell := range row {
				out = fmt.Appendf(out, "| %s ", escape.Replace(printable(cell)))
			}
			out = append(out, "|\n"...)
		}
	}
	rows := map[string][][]string{}
	for _, d := range v.Differences {
		rows[""] = append(rows[""], d.Row())
	}
	for _, d := range v.Outcomes {
		rows["outcomes"] = append(rows["outcomes"], d.Row())
	}
	for _, u := range v.Named() {
		rows[u.Mark()] = append(rows[u.Mark()], []string{u.Where, cmp.Or(u.Field, "-"), u.Text, u.Remedy, u.Name})
	}
	for _, name := range v.Accepted {
		rows["accepted"] = append(rows["accepted"], []string{name})
	}
	for _, n := range r.Notes {
		rows[n.Effect] = append(rows[n.Effect], []string{n.Where, cmp.Or(n.Field, "-"), n.Text})
	}
	for _, j := range r.Jobs {
		rows["jobs"] = append(rows["jobs"], []string{j.Name(), string(j.Outcome), cmp.Or(strings.Join(j.Reasons, ", "), "-"), j.Where})
		for _, f := range j.Findings {
			rows["findings"] = append(rows["findings"], []string{j.Name(), string(f.Severity), cmp.Or(f.In, "-"), cmp.Or(f.Setting, "-"), f.Text})
		}
	}
	for _, skipped := range r.skippedJobs {
		rows["skipped"] = append(rows["skipped"], []string{skipped.Where, skipped.Reason})
	}
	table("Nomad jobs", []string{"job", "verdict", "reason", "source"}, rows["jobs"])
	table("Findings in Nomad jobs", []string{"job", "finding", "in", "setting", "details"}, rows["findings"])
	table("Different decisions", []string{"source", "destination", "request", "Consul", "mesh"}, rows[""])
	table("Different outcomes", []string{"source", "destination", "request", "Consul", "mesh"}, rows["outcomes"])
	table("Dropped authorization", []string{"where", "field", "why", "remedy", "name"}, rows["!"])
	table("Differences", []string{"where", "field", "why", "remedy", "name"}, rows["?"])
	table("Accepted differences", []string{"name"}, rows["accepted"])
	table("Move order", []string{"step", "services that move together", "why"}, orderRows(r.Order))
	table("Order of datacenters", []string{"step", "datacenters that move together", "why"}, orderRows(r.DatacenterOrder))
	table("Dropped", []string{"where", "field", "why"}, rows[Dropped])
	table("Changed", []string{"where", "field", "how"}, rows[Changed])
	table("Skipped files and jobs", []string{"source", "reason"}, rows["skipped"])
	return append(out, "\nFor the defaults that differ in every import, see docs/guide/consul.md.\n"...)
}
