package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"
	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/cmd/meshctl/nomadjob"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
)

type consulImport struct {
	*cli.App
	address, datacenter, out, verify, defaultPolicy string
	files, accept, otherDatacenters                 []string
	jobs                                            jobSources
	skipped                                         []nomadjob.Skipped
}

func importCommand(a *cli.App) *cobra.Command {
	i := consulImport{App: a, skipped: []nomadjob.Skipped{}}
	c := &cobra.Command{
		Use: "consul", Short: "Convert Consul's configuration, and check Nomad jobs", Args: cli.NoArgs,
		Long: `Convert the configuration of a running Consul cluster, or of directories of Consul
configuration files. Neither Consul nor the mesh is modified.

Consul's catalog omits most health check definitions. To keep those checks, use
--http-addr together with --files. The files then supply only check definitions
and agent settings, and everything else comes from the running cluster.

--out writes manifests, service files for each host, and a report of everything
that was changed or dropped. --verify compares Consul with those files: for each
caller and name, whether the call is allowed and which instances can receive it,
and also health checks, limits, and what the catalog and DNS list. It names each
difference with its remedy, and exits with code 3. A setting that it doesn't
know is a difference too. --accept takes the names that you have reviewed, so
that the command succeeds until a new difference appears.

The import fails closed. A service whose authorizer isn't converted is denied, and
a split's share for another datacenter fails. If any other difference could admit
more callers or send calls elsewhere, --out writes nothing, and exits with code 3
until you accept it.

Import each datacenter separately, into its own mesh. The other datacenters become
peer meshes: the manifests give their callers the same intentions, and peers.yaml
declares them.

--jobs and --nomad report whether each Nomad job runs unchanged, what it needs,
or why it must be changed. With --out, the verdicts are part of the report.
Without it, Consul isn't read, and the command exits with code 3 if a job is
unsupported or cannot be evaluated.

The command reads the same environment variables as the consul CLI:
CONSUL_HTTP_ADDR, CONSUL_HTTP_SSL, CONSUL_HTTP_TOKEN, CONSUL_HTTP_TOKEN_FILE,
CONSUL_CACERT, CONSUL_CLIENT_CERT, CONSUL_CLIENT_KEY and CONSUL_TLS_SERVER_NAME.
For jobs, it reads NOMAD_ADDR, NOMAD_TOKEN, NOMAD_NAMESPACE, NOMAD_REGION,
NOMAD_CACERT, NOMAD_CLIENT_CERT, NOMAD_CLIENT_KEY, NOMAD_TLS_SERVER_NAME and
NOMAD_VAR_name.`,
		Example: "  meshctl import consul --http-addr 127.0.0.1:8500 --files hosts --out imported\n  meshctl import consul --files /etc/consul.d --verify imported\n" +
			"  meshctl import consul --jobs jobs --var-file prod.vars\n  meshctl import consul --nomad",
		RunE: func(cmd *cobra.Command, _ []string) error { return i.run(cmd.Context()) },
	}
	f := c.Flags()
	f.StringVar(&i.address, "http-addr", "", "address of Consul's API")
	f.StringVar(&i.datacenter, "datacenter", "", "datacenter to import (default: the one that the Consul agent or the files name)")
	f.StringSliceVar(&i.otherDatacenters, "other-datacenter", nil, "federated datacenter that neither Consul nor the files name (repeatable)")
	f.StringArrayVar(&i.files, "files", nil, "directory of config entries, agent configuration files and ACL policies (repeatable)")
	f.StringVar(&i.out, "out", "", "new or empty directory for the output")
	f.StringVar(&i.verify, "verify", "", "directory of manifests, or from an earlier --out, to compare with Consul")
	f.StringArrayVar(&i.accept, "accept", nil, "name of a difference to accept, or @FILE with one name per line (repeatable)")
	f.StringVar(&i.defaultPolicy, "default-policy", "", "Consul's default intention policy, allow or deny, if its files don't specify one")
	cli.Keyword(f, "default-policy")
	i.jobs.flags(f)
	return cli.Group(&cobra.Command{Use: "import", Short: "Convert configuration from another service mesh"}, a.Writes(c))
}

func (i *consulImport) run(ctx context.Context) error {
	if slices.Equal(i.files, []string{""}) { // an unset variable in a script
		i.files = nil
	}
	onlyJobs := i.jobs.given() && i.out == ""
	switch {
	case i.jobs.given() && i.verify != "":
		return cli.Usage("--verify cannot be combined with --jobs or --nomad")
	case len(i.jobs.varFiles) > 0 && len(i.jobs.paths) == 0:
		return cli.Usage("--var-file applies only to job files: add --jobs PATH")
	case onlyJobs && (i.address+i.defaultPolicy != "" || len(i.files) > 0):
		return cli.Usage("add --out DIR to convert Consul's configuration, or omit Consul's flags to check only the jobs")
	case !onlyJobs && (i.out == "") == (i.verify == ""):
		return cli.Usage("specify either --out DIR to convert, or --verify DIR to compare; to check Nomad jobs, use --jobs PATH or --nomad")
	case i.defaultPolicy != "" && i.defaultPolicy != consulimport.Allow && i.defaultPolicy != consulimport.Deny:
		return cli.Usage("invalid --default-policy %q: must be allow or deny", i.defaultPolicy)
	}
	if err := i.CheckFormat(); err != nil {
		return err
	}
	if err := i.readAccepted(); err != nil {
		return err
	}
	jobs, err := i.readJobs(ctx)
	if err != nil {
		return err
	}
	if onlyJobs {
		return i.checkJobs(jobs)
	}
	done := i.Progress("Reading the Consul configuration")
	in, err := i.read(ctx)
	done()
	if err != nil {
		return err
	}
	defer i.Progress("Converting the configuration and comparing calls")()
	in.DefaultPolicy, in.Jobs = intentions.Action(i.defaultPolicy), jobs
	in.Skipped, in.Accept = i.skipped, i.accept
	in.Datacenter, in.OtherDatacenters = cmp.Or(i.datacenter, in.Datacenter), i.otherDatacenters
	result, err := consulimport.Translate(in)
	if err != nil {
		return cli.Usage("%v", err)
	}
	if i.verify != "" {
		return i.compare(result)
	}
	return i.write(ctx, result)
}

// readAccepted replaces each @FILE among the accepted names with the names in that file, where # starts a comment.
func (i *consulImport) readAccepted() error {
	var names []string
	for _, value := range i.accept {
		path, isFile := strings.CutPrefix(value, "@")
		if !isFile {
			names = append(names, value)
			continue
		}
		data, err := manifest.ReadFile(path)
		if err != nil {
			return cli.Usage("cannot read the accepted differences: %v", err)
		}
		for line := range strings.Lines(string(data)) {
			line, _, _ = strings.Cut(line, "#")
			names = append(names, strings.Fields(line)...)
		}
	}
	i.accept = names
	return nil
}

// read returns the input that the flags select. CONSUL_HTTP_ADDR doesn't turn --files into a live import.
func (i *consulImport) read(ctx context.Context) (*consulimport.Input, error) {
	if len(i.files) == 0 {
		return i.fetch(ctx)
	}

	files, err := consulimport.ReadFiles(i.files...)
	if err != nil {
		return nil, cli.Usage("%v", err)
	}

	if i.address == "" {
		return files, nil
	}

	in, err := i.fetch(ctx)
	if err != nil {
		return nil, err
	}

	in.AddFiles(files)

	return in, nil
}

func (i *consulImport) fetch(ctx context.Context) (*consulimport.Input, error) {
	from := consul.Connection{Address: cmp.Or(i.address, i.Env(api.HTTPAddrEnvName)), Datacenter: i.datacenter}
	if from.Address == "" {
		return nil, cli.Usage("no Consul address or files specified: use --http-addr %s, CONSUL_HTTP_ADDR or --files DIR", consul.DefaultAddress)
	}
	if secure, _ := strconv.ParseBool(i.Env(api.HTTPSSLEnvName)); secure && !strings.Contains(from.Address, "://") {
		from.Address = "https://" + from.Address
	}
	if err := from.Validate(); err != nil {
		return nil, cli.Usage("cannot connect to Consul: %v", err)
	}
	from.Token, from.TokenFile = ca.NewSecret([]byte(i.Env(api.HTTPTokenEnvName))), i.Env(api.HTTPTokenFileEnvName)
	from.CAFile, from.ServerName = i.Env(api.HTTPCAFile), i.Env(api.HTTPTLSServerName)
	from.CertificateFile, from.KeyFile = i.Env(api.HTTPClientCert), i.Env(api.HTTPClientKey)
	in, err := consulimport.Fetch(ctx, from)
	switch refusal, _ := errors.AsType[api.StatusError](err); {
	case err == nil || ctx.Err() != nil:
		return in, err
	case refusal.Code == http.StatusForbidden || errors.Is(err, consulimport.ErrPartial):
		return nil, cli.Fail(cli.ExitPermission, "%v\n  → set CONSUL_HTTP_TOKEN to a token with read access to everything", err)
	default:
		return nil, cli.Fail(cli.ExitUnreachable, "%v\n  → check --http-addr and, for HTTPS, CONSUL_CACERT", err)
	}
}

func (i *consulImport) write(ctx context.Context, result *consulimport.Result) error {
	if present, err := os.ReadDir(i.out); len(present) > 0 || err != nil && !errors.Is(err, fs.ErrNotExist) {
		return cli.Fail(cli.ExitConflict, "%s is not an empty directory and may contain your edits: remove it, or choose another --out", i.out)
	}
	verdict, err := result.Verify(consulimport.Specs(result.Resources), i.accept...)
	if err != nil {
		return err
	}
	if len(verdict.Unsafe()) > 0 {
		return i.refuse(verdict)
	}
	requirements := result.Requirements()
	result.Notes = slices.Concat(requirements, result.Notes)
	files, err := result.Files(verdict)
	if err != nil {
		return err
	}
	if i.DryRun {
		var changes []cli.Change
		for _, name := range slices.Sorted(maps.Keys(files)) {
			changes = append(changes, cli.Change{Kind: "file", Name: filepath.Join(i.out, name), Change: "created"})
		}
		return i.ShowDryRun(changes...)
	}
	if err := i.Interrupts.Protect(func() error { return writeDirectory(ctx, i.out, files) }); err != nil {
		return err
	}
	table, count := cli.Table{Columns: []string{"EFFECT", "WHERE", "FIELD", "TEXT"}}, map[string]int{}
	for _, n := range result.Notes {
		table.Add(n.Where, n.Effect, n.Where, n.Field, n.Text)
		count[n.Effect]++
	}
	text := fmt.Sprintf("resources: %d in %s\nhosts:     %d in %s\nreport:    %d dropped, %d changed in %s\n%s\n",
		len(result.Resources), filepath.Join(i.out, consulimport.ManifestsFolder), len(result.Definitions), filepath.Join(i.out, consulimport.HostsFolder),
		count[consulimport.Dropped], count[consulimport.Changed], filepath.Join(i.out, consulimport.ReportFile), verdict.Summary())
	var warnings strings.Builder
	for _, n := range requirements {
		fmt.Fprintf(&warnings, "note: %s\n", n.Text)
	}
	text = warnings.String() + text
	value := map[string]any{"notes": append([]consulimport.Note{}, result.Notes...), "verdict": verdict}
	if result.Datacenter != "" {
		value["datacenter"] = result.Datacenter
	}
	if len(result.Jobs) > 0 {
		jobs, _, err := i.describeJobs(result.Jobs)
		if err != nil {
			return err
		}
		text, value["jobs"] = text+"\n"+jobs, result.Jobs
		value["skipped"] = i.skipped
	}
	return i.ShowText(text, table, value)
}

// refuse shows the differences that keep the output from being written.
func (i *consulImport) refuse(verdict consulimport.Verdict) error {
	if err := i.showVerdict(verdict, verdict.Unsafe()); err != nil {
		return err
	}

	return cli.Fail(cli.ExitDenied, "nothing was written, because %d difference(s) could admit other callers or send calls elsewhere",
		len(verdict.Unsafe()))
}

// writeDirectory writes all files to an empty directory, or none of them, because a partial set of intentions could allow more than the full set.
func writeDirectory(ctx context.Context, folder string, files map[string][]byte) error {
	if err := os.MkdirAll(folder, 0o750); err != nil { // health check headers may contain secrets
		return err
	}
	staged, err := os.MkdirTemp(folder, ".import-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(staged) //nolint:errcheck // it's either empty, or another error is already being returned
	for name, data := range files {
		path := filepath.Join(staged, name)
		if err := cmp.Or(ctx.Err(), os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, data, 0o644)); err != nil { //nolint:gosec // the agent must be able to read copies of these files
			return err
		}
	}
	parts, err := os.ReadDir(staged)
	for _, part := range parts {
		err = cmp.Or(err, os.Rename(filepath.Join(staged, part.Name()), filepath.Join(folder, part.Name())))
	}
	return err
}

func (i *consulImport) compare(result *consulimport.Result) error {
	folder := filepath.Join(i.verify, consulimport.ManifestsFolder)
	if _, err := os.Stat(folder); err != nil {
		folder = i.verify
	}
	resources, err := resource.Load(i.App, folder)
	if err != nil {
		return err
	}
	// A directory with only manifests is compared as if its service files were imported now.
	hostsFolder := filepath.Join(i.verify, consulimport.HostsFolder)
	if info, err := os.Stat(hostsFolder); err == nil && info.IsDir() || errors.Is(err, fs.ErrPermission) {
		hosts, err := os.ReadDir(hostsFolder)
		if err == nil {
			err = i.readServiceFiles(hosts, result)
		}
		if err != nil {
			return cli.Usage("%v", err)
		}
	}
	verdict, err := result.Verify(consulimport.Specs(resources), i.accept...)
	if err != nil {
		return err
	}
	return cli.Verdict(!verdict.Failed(), i.showVerdict(verdict, verdict.Named()))
}

// readServiceFiles replaces the definitions and node checks in result with those in the hosts' directories.
func (i *consulImport) readServiceFiles(hosts []fs.DirEntry, result *consulimport.Result) error {
	result.Definitions, result.NodeChecks = map[string][]catalog.Definition{}, map[string][]catalog.Check{}
	for _, host := range hosts {
		if host.Type().IsRegular() {
			continue
		}
		folder := filepath.Join(i.verify, consulimport.HostsFolder, host.Name(), "services.d")
		files, err := os.ReadDir(folder)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		for _, file := range files {
			if file.IsDir() || !manifest.ShouldRead(file.Name()) {
				continue
			}
			path := filepath.Join(folder, file.Name())
			data, err := manifest.ReadFile(path)
			if err != nil {
				return err
			}
			parsed, err := manifest.ReadServiceFile(path, data)
			if err != nil {
				return err
			}
			node := host.Name()
			result.Definitions[node] = append(result.Definitions[node], parsed.Definitions...)
			result.NodeChecks[node] = append(result.NodeChecks[node], parsed.NodeChecks...)
		}
	}
	return nil
}

// showVerdict prints a verdict, with the details of the given differences.
func (i *consulImport) showVerdict(verdict consulimport.Verdict, differences []consulimport.Unknown) error {
	table := cli.Table{Columns: []string{"SOURCE", "DESTINATION", "REQUEST", "CONSUL", "MESH"}}
	add := func(row []string) { table.Add(row[0]+" "+row[1], row...) }
	for _, d := range verdict.Differences {
		add(d.Row())
	}
	for _, d := range verdict.Outcomes {
		add(d.Row())
	}

	var text strings.Builder
	if len(table.Rows) > 0 {
		if err := i.WriteTable(&text, table); err != nil {
			return err
		}
	}
	for _, u := range differences {
		lines := []string{u.Mark() + " " + u.String(), "  remedy: " + u.Remedy, "  name:   " + u.Name}
		for _, line := range lines {
			fmt.Fprintln(&text, line)
			if !i.Human() { // the rows have other columns, so this goes to standard error
				i.Note("%s", line)
			}
		}
	}
	if verdict.Failed() {
		fmt.Fprintln(&text, "If a difference is acceptable, or you have handled it in the mesh, pass its name to --accept.")
	}
	for _, name := range verdict.NotFound {
		i.Note("note: the accepted difference %s was not found: it has changed or is gone", name)
	}
	return i.ShowText(text.String()+verdict.Summary()+"\n", table, verdict)
}
