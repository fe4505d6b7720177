package resource

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

const sinceUsage = "only calls that were made since then, such as 7d; 90 days if not given"

func suggestCommand(a *cli.App) *cobra.Command {
	var q client.SuggestQuery
	var since string
	c := &cobra.Command{
		Use: "suggest", Short: "propose the least intentions that cover the recorded calls", Args: cli.NoArgs,
		Long: `suggest prints a manifest with one intention for each pair of services: the ports,
methods and paths of the calls that passed in the last 90 days. It changes nothing.
What the record can't tell is said on standard error. Read both before you apply it:
a call is not right because it was made.

The manifest is HCL, or YAML with -o yaml. It needs the permissions service:tap and
intention:read for the destinations.`,
		Example: "  meshctl intention suggest > intentions.hcl\n  meshctl intention suggest --src new-job --denied --since 1h",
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
			suggestion, err := api.Suggest(cmd.Context(), q)
			if err != nil {
				return err
			}
			noteEvidence(a, suggestion.Evidence)
			return showSuggestion(a, suggestion)
		},
	}
	c.Flags().StringVar(&q.Source, "src", "", "only for this source: SERVICE, NAMESPACE/SERVICE, NAMESPACE/* or a SPIFFE ID")
	c.Flags().StringVar(&q.Destination, "dst", "", "only for this destination, likewise")
	c.Flags().StringVar(&since, "since", "", sinceUsage)
	c.Flags().BoolVar(&q.Denied, "denied", false, "cover the calls that did not pass, too")
	c.Flags().BoolVar(&q.NoRules, "no-rules", false, "allow whole ports, without methods and paths")
	return c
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
		document, err := manifest.Resource{Kind: string(client.KindIntention), Value: &i}.YAML()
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

// planFlags say what change plan looks at.
type planFlags struct {
	paths, deleted []string
	since          string
	only           bool
	set            client.ApplyRequest
}

func planCommand(a *cli.App) *cobra.Command {
	var f planFlags
	c := &cobra.Command{
		Use: "plan -f PATH", Short: "show which recorded calls a change of intentions would break or open", Args: cli.Exactly(0, "no arguments but -f"),
		Long: `plan decides the calls of the last 90 days twice: with the intentions in force, and
as they would be after "meshctl apply" of the files. It changes nothing. A call is
"unsure" if the answer depends on what is not recorded: a header, a token, or the
id in a path.

It ends with 3 if a call breaks or is unsure. It needs the permissions service:tap
and intention:read for the destinations.`,
		Example: "  meshctl intention plan -f intentions.hcl\n  meshctl intention plan -f intentions.hcl --only\n  meshctl intention plan --delete web,api",
		RunE: func(cmd *cobra.Command, _ []string) error {
			req, err := f.request(a)
			if err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			impact, err := api.Plan(cmd.Context(), req)
			if err != nil {
				return err
			}
			return cli.Verdict(len(impact.Breaks)+len(impact.Unsure) == 0, showImpact(a, impact))
		},
	}
	fileFlag(c, &f.paths)
	c.Flags().StringArrayVar(&f.deleted, "delete", nil, "as if the intention SRC,DST were deleted; may be repeated")
	c.Flags().BoolVar(&f.only, "only", false, "as if all intentions that are not in the files were deleted")
	c.Flags().StringVar(&f.set.Set, "set", "", "the set of the files, as for apply")
	c.Flags().BoolVar(&f.set.Prune, "prune", false, "as if the set's intentions that are not in the files were deleted")
	c.Flags().StringVar(&f.since, "since", "", sinceUsage)
	return c
}

func (f *planFlags) request(a *cli.App) (req client.PlanRequest, err error) {
	if req.Only = f.only; f.set.Prune {
		if req.Prune = f.set.Set; req.Prune == "" {
			return req, cli.Usage("--prune needs --set NAME")
		}
	}
	if req.Since, err = cli.ParseSince(f.since, time.Now()); err != nil {
		return req, err
	}
	for _, name := range f.deleted {
		source, destination, ok := strings.Cut(name, ",")
		if !ok {
			return req, cli.Usage("--delete %q: write a source and a destination, as in web,api", name)
		}
		req.Delete = append(req.Delete, client.IntentionName{Source: a.Qualify(source), Destination: a.Qualify(destination)})
	}
	if len(f.paths) == 0 && len(f.deleted) > 0 {
		return req, nil
	}
	resources, err := load(a, f.paths)
	if err != nil {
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
		a.Note("only intentions are planned; these kinds count as they are stored, not as the files have them: %s", strings.Join(slices.Compact(others), ", "))
	}
	return req, nil
}

func showImpact(a *cli.App, impact client.Impact) error {
	t := cli.Table{Columns: []string{"EFFECT", "SOURCE", "DESTINATION", "PORT", "REQUEST", "IN 24H", "LAST", "WHY"}}
	add := func(effect string, calls []client.AffectedCall) {
		for _, c := range calls {
			cells := append([]string{effect}, traffic.CallCells(a.Peers, c.Call)...)
			name := strings.Join(cells, " ")
			t.Add(name, append(cells, strconv.FormatUint(c.Count, 10), traffic.TimeCell(c.Last, a.Format == "csv"), c.Why)...)
		}
	}
	add("breaks", impact.Breaks)
	add("unsure", impact.Unsure)
	add("opens", impact.Opens)
	noteEvidence(a, impact.Evidence)
	a.Note("recorded calls: %d; broken: %d, opened: %d, unsure: %d", impact.Calls, len(impact.Breaks), len(impact.Opens), len(impact.Unsure))
	if len(t.Rows) == 0 && a.Human() {
		return nil
	}
	return a.Show(t, impact)
}
