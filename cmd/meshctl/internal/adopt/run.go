package adopt

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// report is the result of a command, as printed by -o json.
type report struct {
	Names  []proposedName `json:"names,omitempty"`
	Steps  []*step        `json:"steps"`
	DryRun bool           `json:"dry_run,omitzero"`
	Next   string         `json:"next,omitempty"`
}

// runner is one invocation of the command.
type runner struct {
	options
	app *cli.App
	api *client.Client
	out *printer

	// mesh is reloaded after each step. A dry run updates it in memory instead.
	mesh *mesh
	// openPorts holds the port names that --keep-open selects.
	openPorts map[catalog.Name][]string
	// unconfirmed is the service whose hosts last timed out under --force.
	unconfirmed catalog.Name
	report      report
}

func (r *runner) selects(service catalog.Name) bool {
	if !r.service.IsZero() {
		return service == r.service
	}

	namespace := r.app.CurrentNamespace()

	return namespace == "" || namespace == service.Namespace
}

// staged returns the selected services that have ports.
func (r *runner) staged() []catalog.Name {
	return filter(r.mesh.services(), func(service catalog.Name) bool { return r.selects(service) && r.mesh.needsStage(service) })
}

func (r *runner) reload(ctx context.Context) error {
	current, err := loadMesh(ctx, r.api)
	if err != nil {
		return err
	}

	r.mesh = current

	return nil
}

func (r *runner) run(ctx context.Context) error {
	if err := r.checkSelection(); err != nil {
		return err
	}
	if r.back {
		return r.goBack(ctx)
	}
	if r.onlyFloating() {
		return r.updateFloating(ctx)
	}

	if err := r.resolveOpenPorts(); err != nil {
		return err
	}
	if err := r.allowNames(ctx); err != nil {
		return err
	}

	services := r.staged()
	if r.to == "" {
		r.to = shift(r.lowestStage(), 1)
	}

	for _, service := range services {
		if err := r.advance(ctx, service); err != nil {
			return err
		}
		if err := r.reportLocalhost(ctx, service); err != nil {
			return err
		}
	}

	for _, host := range r.mesh.Hosts {
		if host.Unknown != "" && r.all && r.to == catalog.StageSeen {
			r.out.warn("Services may be missing: %s", directcall.Gap(host))
		}
	}

	return r.checkProgress(services)
}

func (r *runner) checkSelection() error {
	switch {
	case slices.ContainsFunc(r.mesh.services(), r.selects):
		return nil
	case r.back && (r.all || len(r.mesh.nodesOf(r.service)) > 0):
		return nil
	case r.all:
		return cli.Fail(cli.ExitNotFound, "nothing to adopt: no host with discovery turned on reports an application")
	}

	nodes := r.mesh.nodesOf(r.service)
	for _, node := range nodes {
		host := r.mesh.host(node)
		if host.Unknown != "" {
			return cli.Fail(cli.ExitDenied, "cannot adopt %s: %s", r.service.Short(), directcall.Gap(host))
		}
	}
	if len(nodes) > 0 {
		return cli.Fail(cli.ExitDenied, "cannot adopt %s: its service file on %s needs adoptable = true", r.service.Short(), summarize(nodes))
	}

	var known []string
	for _, service := range r.mesh.services() {
		known = append(known, service.Short())
	}

	return cli.Fail(cli.ExitNotFound, "no host reports a service named %s; discovered services: %s", r.service.Short(), summarize(known))
}

// checkProgress fails if the command had to skip everything that it was asked to do.
func (r *runner) checkProgress(services []catalog.Name) error {
	named := slices.ContainsFunc(r.mesh.Workloads, func(w client.DiscoveredWorkload) bool {
		return r.selects(w.Service) && (w.Adoptable || w.Proposed && r.mesh.named(w.DirectEndpoint))
	})

	switch {
	case len(services) == 0 && !named:
		return cli.Fail(cli.ExitConflict, "nothing was adopted: no proposed name could be allowed")
	case len(services) == 0:
		r.out.line("Services without ports need a name, but no stage.")
	case r.to != catalog.StageSeen && len(filter(services, r.mesh.unaccepted)) == len(services):
		return cli.Fail(cli.ExitDenied, "cannot go past seen until root accepts the definitions\n  → on each host, run: %s", acceptCommand)
	}

	return nil
}

// lowestStage returns the earliest stage among the selected services. A service that root never accepts doesn't hold back the rest.
func (r *runner) lowestStage() catalog.Stage {
	services := filter(r.staged(), func(service catalog.Name) bool { return r.mesh.stage(service) == "" || !r.mesh.unaccepted(service) })
	if len(services) == 0 {
		return catalog.StageSeen
	}

	lowest := catalog.StageClosed
	for _, service := range services {
		if lowest.AtLeast(r.mesh.stage(service)) {
			lowest = r.mesh.stage(service)
		}
	}

	return lowest
}

// advance takes one service to the target stage.
func (r *runner) advance(ctx context.Context, service catalog.Name) error {
	steps := len(r.report.Steps)
	stage := r.mesh.stage(service)

	// An earlier command may have been interrupted, and there may be new instances and callers since.
	if stage.AtLeast(catalog.StageRouted) {
		if err := r.take(ctx, service, stage, stage); err != nil {
			return err
		}
	}

	for ; !stage.AtLeast(r.to); stage = shift(stage, 1) {
		if stage == catalog.StageSeen && r.mesh.unaccepted(service) {
			r.out.warn("%s stays at seen: root has not accepted it on any host", service.Short())
			return nil
		}

		if err := r.take(ctx, service, stage, shift(stage, 1)); err != nil {
			return err
		}
	}

	if len(r.report.Steps) > steps {
		return nil
	}

	return r.confirmUnchanged(ctx, service)
}

func (r *runner) confirmUnchanged(ctx context.Context, service catalog.Name) error {
	stage := r.mesh.stage(service)
	if !r.app.DryRun {
		if _, err := r.awaitStage(ctx, service, stage, r.mesh.position); err != nil {
			return err
		}
	}

	r.out.good("%s is already %s", service.Short(), stageName(stage))

	return nil
}

// goBack reverses steps one at a time, so that ports reopen before their callers leave the mesh.
func (r *runner) goBack(ctx context.Context) error {
	services := filter(r.staged(), func(service catalog.Name) bool { return r.mesh.stage(service) != "" })
	if len(services) == 0 {
		r.out.line("No adoption to reverse.")
	}

	if r.to == "" {
		for _, service := range services {
			previous := shift(r.mesh.stage(service), -1)
			if previous.AtLeast(r.to) {
				r.to = previous
			}
		}
	}

	for _, service := range slices.Backward(services) {
		stage := r.mesh.stage(service)
		if r.to.AtLeast(stage) {
			if err := r.confirmUnchanged(ctx, service); err != nil {
				return err
			}
		}

		for ; !r.to.AtLeast(stage); stage = shift(stage, -1) {
			if err := r.take(ctx, service, stage, shift(stage, -1)); err != nil {
				return err
			}
		}
	}

	return nil
}

// resolveOpenPorts checks --keep-open before anything changes, because a typo would close a public port.
func (r *runner) resolveOpenPorts() error {
	r.openPorts = map[catalog.Name][]string{}

	for _, value := range r.keepOpen {
		name, wanted, hasPort := strings.Cut(value, ":")

		service, err := r.app.Name(name)
		if err != nil {
			return err
		}

		var ports []string
		for _, workload := range r.mesh.workloadsOf(service) {
			for _, port := range workload.Ports {
				if !workload.Proposed && (!hasPort || wanted == port.Name || wanted == strconv.Itoa(int(port.Port))) {
					ports = append(ports, port.Name)
				}
			}
		}

		if len(ports) == 0 || !r.selects(service) {
			return cli.Usage("invalid --keep-open %q: expected SERVICE or SERVICE:PORT, for an accepted service that this command adopts", value)
		}

		r.openPorts[service] = append(r.openPorts[service], ports...)
	}

	return nil
}

// finish prints the state that the command leaves, and passes on its error.
func (r *runner) finish(ctx context.Context, err error) error {
	r.report.DryRun = r.app.DryRun
	r.report.Steps = append([]*step{}, r.report.Steps...)

	switch {
	case err == nil:
		r.report.Next = r.showNext()
	case ctx.Err() != nil:
		r.showInterrupted()
		err = ctx.Err()
	}

	if r.app.Human() {
		return err
	}

	table := cli.Table{Columns: []string{"SERVICE", "FROM", "TO", "OUTCOME"}}
	for _, s := range r.report.Steps {
		table.Add(s.Service.Short(), s.Service.Short(), string(s.From), string(s.To), s.Outcome)
	}

	return cmp.Or(err, r.app.Show(table, r.report))
}
