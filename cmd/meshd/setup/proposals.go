//go:build linux

package setup

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/observation"
)

const (
	acceptedHeader = "# Written by meshd service accept. If you edit this file, meshd service will no longer remove it.\n"
	// ansibleServices is the service file that the Ansible role writes.
	ansibleServices = "ansible.hcl"
)

// Choice selects a proposed service, and names it.
type Choice struct {
	Proposed string
	Name     catalog.Name
}

// ParseChoices parses arguments of the form NAME or NAME=[NAMESPACE/]NEW.
func ParseChoices(args []string) ([]Choice, error) {
	var choices []Choice
	for _, arg := range args {
		proposed, text, renamed := strings.Cut(arg, "=")
		if !renamed {
			text = proposed
		}

		name, err := catalog.ParseName(text)
		if err := cmp.Or(err, catalog.CheckLabel(proposed)); err != nil {
			return nil, fmt.Errorf("invalid argument %q: expected a proposed name, optionally followed by = and a new name: %w", arg, err)
		}
		if slices.ContainsFunc(choices, func(c Choice) bool { return c.Proposed == proposed || c.Name == name }) {
			return nil, fmt.Errorf("invalid argument %q: each proposal and each new name can appear only once", arg)
		}

		choices = append(choices, Choice{Proposed: proposed, Name: name})
	}
	return choices, nil
}

// discoveredHost is a host's observations and existing services.
type discoveredHost struct {
	config agent.Config
	status localapi.Status
	report observation.Report
	files  []definitionFile
}

func (m Machine) readDiscovered(ctx context.Context) (discoveredHost, error) {
	config, _, err := m.readAgent()
	if err != nil {
		return discoveredHost{}, err
	}

	h := discoveredHost{config: config}
	h.report, err = m.observations(ctx, config)
	if err != nil {
		return h, fmt.Errorf("cannot list the proposed services: %w; run meshd join --discover first", err)
	}

	// Observations outlive transient and uninstalled units.
	h.report.Proposals = slices.DeleteFunc(h.report.Proposals, func(p observation.Proposal) bool {
		if p.Container != "" || p.Definition().Validate() != nil {
			return false
		}

		state, err := m.unit(ctx, p.Unit)
		return err == nil && (!state.installed || state.masked)
	})

	h.status, err = m.agentStatus(ctx, config)
	if err != nil {
		return h, err
	}

	h.files, err = m.readServiceFiles(config)
	return h, err
}

// choose returns the validated definitions of the chosen proposals, or of all of them if there are no choices.
// It omits choices that have already been accepted.
func (h discoveredHost) choose(choices []Choice) ([]catalog.Definition, error) {
	existing := definitionsIn(h.files)

	var names []string
	proposed := map[string]catalog.Definition{}
	for _, proposal := range h.report.Proposals {
		// The agent may not have loaded the newest files yet.
		if !slices.ContainsFunc(existing, func(d catalog.Definition) bool { return d.Workload == proposal.Workload() }) {
			names = append(names, proposal.Name)
			proposed[proposal.Name] = proposal.Definition()
		}
	}

	if len(choices) == 0 {
		for _, name := range names {
			choices = append(choices, Choice{Proposed: name, Name: proposed[name].Ref()})
		}
	}

	var chosen []catalog.Definition
	for _, choice := range choices {
		definition, found := proposed[choice.Proposed]
		at := slices.IndexFunc(existing, func(d catalog.Definition) bool { return d.Ref() == choice.Name })

		switch {
		case !found && at >= 0 && existing[at].Adoptable:
			continue
		case !found:
			return nil, fmt.Errorf("no service named %s is proposed; nothing was changed: this host proposes %s", choice.Proposed, ServiceList(names))
		case at >= 0 || findInstance(h.status, choice.Name) != nil:
			return nil, fmt.Errorf("this host already has a service named %s; nothing was changed: choose another name", choice.Name.Short())
		}

		definition.Name = choice.Name.Name
		if choice.Name.Namespace != catalog.DefaultNamespace {
			definition.Namespace = choice.Name.Namespace
		}
		if err := definition.Validate(); err != nil {
			return nil, fmt.Errorf("the proposal %q is invalid: %w", choice.Proposed, err)
		}

		chosen = append(chosen, definition)
	}
	return chosen, nil
}

// findInstance returns a service's default instance, or nil.
func findInstance(status localapi.Status, name catalog.Name) *localapi.Instance {
	for i, instance := range status.Instances {
		if instance.Service == name.String() && instance.ID == name.Name {
			return &status.Instances[i]
		}
	}
	return nil
}

// describe summarizes a proposed definition for root's review, including the listeners that it doesn't cover.
func (h discoveredHost) describe(d catalog.Definition) string {
	workload := "unit " + d.Workload.ExactUnit
	if d.Workload.Container != "" {
		workload = "container " + d.Workload.Container
	}

	var listens, calls, omitted []string
	for _, listener := range h.report.Listeners {
		switch {
		case listener.Workload() != d.Workload || listener.Address.Addr().IsLoopback():
		case listener.UDP:
			omitted = append(omitted, listener.Address.String()+" (UDP)")
		case hasPort(d, listener.Address.Port()):
			listens = append(listens, listener.Address.String())
		default:
			omitted = append(omitted, listener.Address.String())
		}
	}
	for _, outbound := range h.report.Outbound {
		if outbound.Workload() == d.Workload && !outbound.Destination.Addr().IsLoopback() {
			calls = append(calls, outbound.Destination.String())
		}
	}

	return fmt.Sprintf("  %s: %s\n", d.Ref().Short(), workload) +
		detailLine("listens on", listens) + detailLine("calls", calls) + detailLine("stays outside the mesh on", omitted)
}

func detailLine(label string, values []string) string {
	const maxShown = 8
	if len(values) == 0 {
		return ""
	}

	slices.Sort(values)
	return "    " + label + " " + abbrev.List(slices.Compact(values), maxShown) + "\n"
}

func hasPort(d catalog.Definition, port uint16) bool {
	return slices.ContainsFunc(d.WithDefaults().Ports, func(p catalog.DefinitionPort) bool { return p.Port == port })
}

// acceptedText returns the service file for a proposed definition.
func acceptedText(d catalog.Definition) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%sservice %q {\n", acceptedHeader, d.Name)

	for line := range strings.Lines(assignments([]setting{{key: "namespace", want: d.Namespace}, {key: "address", want: d.Address}})) {
		b.WriteString("  " + line)
	}

	if d.Port != 0 {
		fmt.Fprintf(&b, "  port = %d\n  protocol = %q\n", d.Port, d.Protocol)
	}
	for _, port := range d.Ports {
		fmt.Fprintf(&b, "  port %q {\n    port = %d\n    protocol = %q\n", port.Name, port.Port, port.Protocol)
		if port.Default {
			b.WriteString("    default = true\n")
		}
		b.WriteString("  }\n")
	}

	workload := assignments([]setting{{key: "exact_unit", want: d.Workload.ExactUnit}, {key: "container", want: d.Workload.Container}})
	fmt.Fprintf(&b, "  adoptable = true\n  workload {\n    %s  }\n}\n", workload)
	return b.String()
}

// Export returns the Ansible role's variables for the chosen proposals and the services that are already accepted, as YAML.
func (m Machine) Export(ctx context.Context, choices []Choice) (string, error) {
	h, err := m.readDiscovered(ctx)
	if err != nil {
		return "", err
	}

	services, err := h.choose(choices)
	if err != nil {
		return "", err
	}

	var header strings.Builder
	header.WriteString("# Merge these into this host's variables for the meshd.mesh.agent role.\n")

	for _, file := range h.files {
		switch {
		case filepath.Base(file.path) == ansibleServices: // the role would remove any that the variable omits
			services = append(services, file.definitions...)
		case strings.HasPrefix(file.text, acceptedHeader):
			services = append(services, file.definitions...)
			fmt.Fprintf(&header, "# They include %q, so the role can't run on a host that has this file.\n", file.path)
		}
	}

	settings := map[string]any{"discover": true}
	if h.config.Containers != nil {
		settings["containers"] = h.config.Containers
	}

	text, err := manifest.YAML(map[string]any{"mesh_node_name": h.status.Node, "mesh_agent_settings": settings, "mesh_services": services})
	return header.String() + string(text), err
}
