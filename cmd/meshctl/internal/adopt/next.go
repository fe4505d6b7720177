package adopt

import (
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

const acceptCommand = "sudo meshd service accept"

// command returns the command line for the options. It never carries over --yes or --force.
func (r *runner) command(o options) string {
	arguments, values := "--all", []string{}
	if !o.service.IsZero() {
		arguments, values = "%s", []string{r.argument(o.service)}
	}

	if o.back {
		arguments += " --back"
	}

	add := func(flag, value string) {
		if value != "" {
			arguments += " " + flag + " %s"
			values = append(values, value)
		}
	}

	add("--to", string(o.to))
	if o.preserveDialed {
		arguments += " --preserve-dialed-address"
	}
	for _, ip := range o.floating {
		add("--floating", ip.String())
	}
	for _, ip := range o.notFloating {
		add("--not-floating", ip.String())
	}
	for _, port := range sortedSet(o.keepOpen) {
		add("--keep-open", port)
	}

	// Without these, --all would select other services.
	add("--namespace", r.app.Namespace)
	add("--context", r.app.ContextName)

	return shell.Command("meshctl adopt "+arguments, values...)
}

// sameCommand returns the command that resumes this one, with additional ports to keep open.
func (r *runner) sameCommand(keepOpen []string) string {
	o := r.options
	o.keepOpen = slices.Concat(o.keepOpen, keepOpen)

	return r.command(o)
}

// argument returns a service's name as it has to be typed in the current namespace.
func (r *runner) argument(service catalog.Name) string {
	if r.app.CurrentNamespace() == "" {
		return service.Short()
	}

	return service.String()
}

func (r *runner) portArgument(call client.DirectCall) string {
	return fmt.Sprintf("%s:%d", r.argument(call.Destination.Service), call.To.Port())
}

// showNext ends the output with the next command, and returns it. It returns "" if there is nothing left to do.
func (r *runner) showNext() string {
	next := options{service: r.service, back: r.back, keepOpen: r.keepOpen}

	switch {
	case r.app.DryRun && len(r.report.Steps)+len(r.report.Names) > 0:
		r.out.heading("Dry run: nothing was changed.")
		r.out.line("Next: %s", r.sameCommand(nil))

		return r.sameCommand(nil)
	case r.onlyFloating():
		return ""
	case r.back && r.to == "":
		r.out.heading("Names, intentions and the hosts' service files are unchanged.")
		return ""
	case r.back:
		r.out.heading("To go back further: %s", r.command(next))
		return r.command(next)
	}

	var unaccepted []string
	unnamed := false

	for _, workload := range r.proposals() {
		if r.mesh.named(workload.DirectEndpoint) {
			unaccepted = append(unaccepted, workload.Node)
		} else {
			unnamed = true
		}
	}

	lowest := r.lowestStage()
	next.to = shift(lowest, 1)

	switch {
	case lowest == "" || unnamed && len(r.report.Names) == 0:
		next.to = catalog.StageSeen
	case len(unaccepted) > 0 && (lowest == catalog.StageSeen || r.to == catalog.StageSeen):
		r.out.heading("Next, on %s: %s", summarize(unaccepted), acceptCommand)
		if len(r.staged()) > 0 {
			r.out.line("Then: %s", r.command(next))
		}

		return acceptCommand
	case len(r.staged()) == 0:
		return ""
	case lowest == catalog.StageClosed:
		if r.to != "" {
			r.out.heading("Done: %s", coverage(r.mesh))
		}

		return ""
	}

	r.out.line("")
	if next.to == catalog.StageClosed {
		next.keepOpen = slices.Concat(r.keepOpen, r.showPublicPorts())
	}

	r.out.line("Next: %s", r.command(next))

	return r.command(next)
}

// showPublicPorts prints and returns the ports that closing would take away from clients outside the mesh.
func (r *runner) showPublicPorts() []string {
	clients := map[string][]string{}

	for _, service := range r.staged() {
		closed := r.mesh.adoptions[service].value
		closed.Stage = catalog.StageClosed

		for _, call := range r.mesh.callsTo(service) {
			workload, port := directcall.DestinationOf(call, r.mesh.Workloads)
			if call.Source.Node == "" && !port.Closed && directcall.Closes(closed, workload, port) {
				argument := r.portArgument(call)
				clients[argument] = append(clients[argument], directcall.Caller(call))
			}
		}
	}

	ports := slices.Sorted(maps.Keys(clients))
	for _, port := range ports {
		r.out.line("%s has clients outside the mesh (%s), so the next command keeps it open.", port, summarize(clients[port]))
	}

	return ports
}

func (r *runner) showInterrupted() {
	if len(r.report.Steps) == 0 {
		r.out.heading("No stage was changed.")
	} else {
		s := r.report.Steps[len(r.report.Steps)-1]
		written := s.Outcome == outcomeStored || s.Outcome == outcomeApplied

		if written {
			r.out.heading("%s is now %s. It is no longer watched, and will not roll back.", s.Service.Short(), stageName(s.To))
		} else {
			r.out.heading("%s is still %s.", s.Service.Short(), stageName(s.From))
		}

		if written && !s.From.AtLeast(s.To) {
			r.out.line("To go back: %s", r.command(options{service: s.Service, back: true, to: s.From}))
		}
	}

	r.report.Next = r.sameCommand(nil)
	r.out.line("To continue: %s", r.report.Next)
}
