package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/nomadjob"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/internal/terminal"
)

// maxListedSkips is how many files or jobs can be skipped for one reason before the default output only counts them.
const maxListedSkips = 3

// jobSources are the flags of meshctl import consul that select Nomad jobs.
type jobSources struct {
	paths, varFiles []string
	nomad           bool
}

func (s *jobSources) flags(f *pflag.FlagSet) {
	f.StringArrayVar(&s.paths, "jobs", nil, "Nomad job file, or directory of job files, to check (repeatable)")
	f.StringArrayVar(&s.varFiles, "var-file", nil, "file with values for the variables in --jobs (repeatable)")
	f.BoolVar(&s.nomad, "nomad", false, "check the jobs of the running Nomad at NOMAD_ADDR")
}

func (s *jobSources) given() bool { return len(s.paths) > 0 || s.nomad }

// readJobs returns the jobs that the flags select, and records what it skipped.
func (i *consulImport) readJobs(ctx context.Context) (jobs []nomadjob.Job, err error) {
	variables := nomadjob.Variables{Env: i.Env}
	for _, path := range i.jobs.varFiles {
		if err := variables.ReadFile(path); err != nil {
			return nil, cli.Usage("%v", err)
		}
	}
	for _, path := range i.jobs.paths {
		found, skipped, err := nomadjob.ReadFiles(path, variables)
		if err != nil {
			return nil, cli.Usage("%v", err)
		}
		jobs = append(jobs, found...)
		i.skipped = append(i.skipped, skipped...)
	}
	if !i.jobs.nomad {
		return jobs, nil
	}
	client, err := nomadjob.NewClient(i.Env)
	if err != nil {
		return nil, cli.Usage("cannot connect to Nomad: %v", err)
	}
	done := i.Progress("Reading the Nomad jobs")
	found, skipped, err := client.Jobs(ctx)
	done()
	i.skipped = append(i.skipped, skipped...)
	switch status, refused := errors.AsType[*httpfetch.StatusError](err); {
	case err == nil && len(found) == 0:
		return nil, cli.Fail(cli.ExitNotFound, "Nomad has no jobs that the token can list\n  → check NOMAD_NAMESPACE, NOMAD_REGION and NOMAD_TOKEN")
	case err == nil || ctx.Err() != nil:
		return slices.Concat(jobs, found), err
	case refused && (status.Code == http.StatusForbidden || status.Code == http.StatusUnauthorized):
		return nil, cli.Fail(cli.ExitPermission, "%v\n  → set NOMAD_TOKEN to a token with list-jobs and read-job in every namespace", err)
	default:
		return nil, cli.Fail(cli.ExitUnreachable, "%v\n  → check NOMAD_ADDR and, for HTTPS, NOMAD_CACERT", err)
	}
}

// checkJobs prints the verdicts without reading Consul.
func (i *consulImport) checkJobs(jobs []nomadjob.Job) error {
	verdicts := nomadjob.Judge(jobs, nomad.Target{Datacenter: i.datacenter})
	text, table, err := i.describeJobs(verdicts)
	if err != nil {
		return err
	}
	allRun := !slices.ContainsFunc(verdicts, func(v nomadjob.Verdict) bool { return !v.Runs() })
	return cli.Verdict(allRun, i.ShowText(text, table, map[string]any{"jobs": verdicts, "skipped": i.skipped}))
}

// describeJobs returns the verdicts as text, which consists of a table, the findings and a summary.
func (i *consulImport) describeJobs(verdicts []nomadjob.Verdict) (string, cli.Table, error) {
	table, count := cli.Table{Columns: []string{"JOB", "VERDICT", "REASON", "SOURCE"}, Wide: 3}, map[nomadjob.Outcome]int{}
	for _, v := range verdicts {
		table.Add(v.Name(), v.Name(), string(v.Outcome), strings.Join(v.Reasons, ", "), v.Where)
		count[v.Outcome]++
	}
	var text strings.Builder
	err := i.WriteTable(&text, table)
	for _, v := range verdicts {
		switch {
		case v.Job == "":
			text.WriteString(terminal.Sprintf("\n%s\n", v.Where))
		case len(v.Findings) > 0:
			text.WriteString(terminal.Sprintf("\n%s (%s)\n", v.Name(), v.Where))
		}
		for _, f := range v.Findings {
			parts := slices.DeleteFunc([]string{f.In, f.Setting, f.Text}, func(part string) bool { return part == "" })
			text.WriteString(terminal.Sprintf("  %-13s  %s\n", string(f.Severity), strings.Join(parts, ": ")))
		}
	}

	text.WriteString(i.describeSkipped())

	fmt.Fprintf(&text, "\n%d of %d jobs run unchanged (%d with extra setup), %d unsupported, %d unknown\n",
		count[nomadjob.Unchanged]+count[nomadjob.NeedsSetup], len(verdicts), count[nomadjob.NeedsSetup], count[nomadjob.Unsupported], count[nomadjob.Unknown])
	return text.String(), table, err
}

// describeSkipped summarizes the skipped files and jobs. A repository can have hundreds, which would push the verdicts off the screen.
func (i *consulImport) describeSkipped() string {
	if len(i.skipped) == 0 {
		return ""
	}

	byReason := map[string][]string{}
	for _, skipped := range i.skipped {
		byReason[skipped.Reason] = append(byReason[skipped.Reason], skipped.Where)
	}

	var text strings.Builder
	text.WriteString("\nSkipped\n")

	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		sources := byReason[reason]
		if len(sources) > maxListedSkips && i.Format != "wide" {
			text.WriteString(terminal.Sprintf("  %s and %d more: %s (-o wide lists them)\n", sources[0], len(sources)-1, reason))
			continue
		}

		for _, source := range sources {
			text.WriteString(terminal.Sprintf("  %s: %s\n", source, reason))
		}
	}

	return text.String()
}
