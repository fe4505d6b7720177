package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

const sinceUsage = "consider only calls newer than a duration, such as 7d, or a time (default 90d)"

func suggestCommand(a *cli.App) *cobra.Command {
	var q client.SuggestQuery
	var since string
	c := &cobra.Command{
		Use: "suggest", Short: "Generate least-privilege intentions from recorded traffic", Args: cli.NoArgs,
		Long: `Print a manifest with one intention for each pair of services, covering the ports,
methods, and paths of the calls that were allowed in the last 90 days. The output
is HCL, or YAML with -o yaml. Nothing is changed.

Gaps in the traffic history are reported on standard error. Review them and the
manifest before you apply it: a recorded call is not necessarily a legitimate one.

Requires the service:tap and intention:read permissions on the destinations.`,
		Example: `  meshctl intention suggest > intentions.hcl
  meshctl intention suggest --src new-job --denied --since 1h`,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if q.Since, err = cli.ParseSince(since, time.Now()); err != nil {
				return err
			}
			q.Source, q.Destination = a.Qualify(q.Source), a.Qualify(q.Destination)
			if ns := a.CurrentNamespace(); ns != "" && q.Source == "" {
				q.Destination = cmp.Or(q.Destination, ns+"/*")
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			defer a.Progress("Analyzing traffic history")()
			suggestion, err := api.Suggest(cmd.Context(), q)
			if err != nil {
				return err
			}
			noteEvidence(a, suggestion.Evidence)
			if suggestion.NeverAllowed > 0 {
				a.Note("use --denied to include the calls that were never allowed")
			}
			return showSuggestion(a, suggestion)
		},
	}
	c.Flags().StringVar(&q.Source, "src", "", "filter by source: SERVICE, NAMESPACE/SERVICE, NAMESPACE/*, or a SPIFFE ID")
	c.Flags().StringVar(&q.Destination, "dst", "", "filter by destination, in the same form as --src")
	c.Flags().StringVar(&since, "since", "", sinceUsage)
	c.Flags().BoolVar(&q.Denied, "denied", false, "also cover calls that were denied")
	c.Flags().BoolVar(&q.NoRules, "no-rules", false, "allow entire ports instead of generating HTTP rules")
	return cli.Reads(c)
}

func showSuggestion(a *cli.App, s client.Suggestion) error {
	t := cli.Table{Columns: []string{"SOURCE", "DESTINATION", "DECIDES"}}
	var resources []client.Resource
	var documents []string
	for _, i := range s.Intentions {
		spec, err := json.Marshal(i)
		if err != nil {
			return err
		}
		spec = portableSpec(a, client.KindIntention, spec)
		document, err := manifestYAML(client.Item{Kind: client.KindIntention, Spec: spec})
		if err != nil {
			return err
		}
		resources, documents = append(resources, client.Resource{Kind: client.KindIntention, Spec: spec}), append(documents, string(document))
		t.Add(i.Source+" → "+i.Destination, i.Source, i.Destination, i.Summary())
	}
	if a.Format == "yaml" {
		_, err := fmt.Fprint(a.Out, strings.Join(documents, "---\n"))
		return err
	}
	text, err := export.HCL(resources)
	if err != nil {
		return err
	}
	return a.ShowText(text, t, s)
}

func noteEvidence(a *cli.App, e client.Evidence) {
	traffic.NoteCoverage(a, e.Coverage)
	for _, note := range e.Notes {
		a.Note("%s", note)
	}
}

// planFlags holds the flags that specify the change for plan to evaluate.
type planFlags struct {
	paths, deleted []string
	since          string
	only           bool
	set            client.ApplyRequest
}

func planCommand(a *cli.App) *cobra.Command {
	var f planFlags
	c := &cobra.Command{
		Use: "plan -f PATH", Short: "Preview how intention changes would affect recorded traffic", Args: cli.Exactly(0, "no arguments (use -f PATH)"),
		Long: `Evaluate the calls from the last 90 days against both the current intentions and
the intentions in your files, and list the calls that would be newly denied
("breaks") or newly allowed ("opens"). Nothing is changed.

A call is "unsure" if the outcome depends on data that is not recorded, such as a
header, a token, or an ID in the path. The exit code is 3 if any call breaks or is
unsure.

Requires the service:tap and intention:read permissions on the destinations.`,
		Example: `  meshctl intention plan -f intentions.hcl
  meshctl intention plan -f intentions.hcl --only
  meshctl intention plan --delete web,api`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			req, err := f.request(cmd.Context(), a)
			if err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			defer a.Progress("Analyzing traffic history")()
			a.LearnPeers(cmd.Context())
			impact, err := api.Plan(cmd.Context(), req)
			if err != nil {
				return err
			}
			return cli.Verdict(len(impact.Breaks)+len(impact.Unsure) == 0, showImpact(a, impact))
		},
	}
	fileFlag(c, &f.paths)
	c.Flags().StringArrayVar(&f.deleted, "delete", nil, "simulate deleting the intention SRC,DST (repeatable; works without -f)")
	c.Flags().BoolVar(&f.only, "only", false, "simulate deleting all intentions that are not in the files")
	c.Flags().StringVar(&f.set.Set, "set", "", `set that the files belong to, as in "meshctl apply --set"`)
	c.Flags().BoolVar(&f.set.Prune, "prune", false, "simulate deleting the set's intentions that are not in the files")
	c.Flags().StringVar(&f.since, "since", "", sinceUsage)
	return cli.Reads(c)
}

func (f *planFlags) request(ctx context.Context, a *cli.App) (req client.PlanRequest, err error) {
	if req.Only = f.only; f.set.Prune {
		if req.Prune = f.set.Set; req.Prune == "" {
			return req, cli.Usage("--prune requires --set NAME")
		}
	}
	if req.Since, err = cli.ParseSince(f.since, time.Now()); err != nil {
		return req, err
	}
	for _, name := range f.deleted {
		source, destination, ok := strings.Cut(name, ",")
		if !ok {
			return req, cli.Usage("invalid --delete %q: expected SRC,DST, such as web,api", name)
		}
		req.Delete = append(req.Delete, client.IntentionName{Source: a.Qualify(source), Destination: a.Qualify(destination)})
	}
	if len(f.paths) == 0 && len(f.deleted) > 0 {
		return req, nil
	}
	resources, err := load(a, f.paths, f.set.Prune || f.only)
	if err != nil {
		return req, err
	}
	api, err := a.Client()
	if err != nil {
		return req, err
	}
	if err := checkPrunedNamespaces(ctx, api, f.set, resources); err != nil {
		return req, err
	}
	var others []string
	for _, r := range resources {
		if client.Kind(r.Kind) != client.KindIntention {
			others = append(others, r.Kind)
			continue
		}
		var i intentions.Intention
		if err := json.Unmarshal(r.JSON, &i); err != nil {
			return req, err
		}
		req.Intentions = append(req.Intentions, i)
	}
	if slices.Sort(others); len(others) > 0 {
		a.Note("this preview covers only intentions and ignores changes to these kinds in the files: %s", strings.Join(slices.Compact(others), ", "))
	}
	return req, nil
}

func showImpact(a *cli.App, impact client.Impact) error {
	t := cli.Table{Columns: []string{"EFFECT", "SOURCE", "DESTINATION", "PORT", "REQUEST", "IN 24H", "LAST", "WHY"}}
	add := func(effect string, color cli.Color, calls []client.AffectedCall) {
		for _, c := range calls {
			cells := append([]string{effect}, traffic.CallCells(a.Peers, c.Call)...)
			name := strings.Join(cells, " ")
			cells[0] = a.Paint(color, effect)
			t.Add(name, append(cells, strconv.FormatUint(c.Count, 10), traffic.TimeCell(c.Last, a.Format == "csv"), c.Why)...)
		}
	}
	add("breaks", cli.Bad, impact.Breaks)
	add("unsure", cli.Caution, impact.Unsure)
	add("opens", cli.Good, impact.Opens)
	noteEvidence(a, impact.Evidence)
	a.Note("recorded calls: %d; newly denied: %d, newly allowed: %d, undetermined: %d", impact.Calls, len(impact.Breaks), len(impact.Opens), len(impact.Unsure))
	if len(t.Rows) == 0 && a.Human() {
		return nil
	}
	return a.Show(t, impact)
}
