package consulimport

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/platform/consul"
)

// A configuredCheck is the definition of a check in a host's files. The zero value defines nothing.
type configuredCheck struct {
	consul.Object

	serviceID string
}

// defines reports whether the definition can be the one that Consul runs. A file may have changed since it was loaded.
func (f configuredCheck) defines(c liveCheck) bool {
	return f.Exists() && f.serviceID == c.ServiceID && (c.Type == "" || c.Type == checkType(f.Object))
}

// AddFiles completes the input from a running Consul with what only its agents' files have: the definitions of
// health checks, and agent settings. Everything else in the files is reported and skipped, because it may not be in
// effect.
func (in *Input) AddFiles(files *Input) {
	var nodes []*liveNode

	for _, d := range in.documents {
		if d.live != nil {
			nodes = append(nodes, d.live)
		}
	}

	for _, note := range files.notes {
		note.unsafe = false // an unread file hides nothing, because the config entries come from Consul
		in.notes = append(in.notes, note)
	}
	hosts := newTranslator(files, nil).hosts
	read := map[string]bool{}

	for _, folder := range slices.Sorted(maps.Keys(hosts)) {
		h := hosts[folder]
		for _, d := range h.documents {
			read[d.where] = true
		}

		in.addHost(h, folder, nodes)
	}

	for _, d := range files.documents {
		if !read[d.where] {
			in.noteSkipped(d.where, "was skipped: the running Consul takes precedence, except for checks and agent settings")
		}
	}

	for n, d := range in.documents {
		if d.live != nil {
			in.documents[n] = d.live.document()
		}
	}
}

func (in *Input) noteSkipped(where, text string) {
	in.notes = append(in.notes, Note{Effect: Changed, Where: where, Text: text})
}

// addHost adds the check definitions and agent settings from the files of one host.
func (in *Input) addHost(h *host, folder string, nodes []*liveNode) {
	services, checks := h.configuredChecks()
	where := h.documents[0].where

	node := findNode(nodes, h.name, folder, services, checks)
	switch {
	case node != nil:
		folder = node.document().folder
		node.configure(checks)

		for _, id := range node.lacks(services, checks) {
			in.noteSkipped(where, "its host's files define "+id+", which was skipped: the running Consul doesn't list it")
		}
	case len(services)+len(checks) > 0:
		in.noteSkipped(where, "its host's services and checks were skipped, because they match no single node "+
			"of the running Consul: set node_name, or name the directory after the node")
	}

	for _, d := range h.documents {
		if d.Has("Name") { // the body of a registration
			continue
		}

		d.Object = d.Without("node_name", "node_meta", "service", "services", "check", "checks", "config_entries")
		d.folder = folder
		in.documents = append(in.documents, d)
	}
}

// findNode returns the node that a host's files belong to, or nil. Most files don't set node_name, so it falls back
// to the directory's name, and then to the only node that has everything that they define.
func findNode(nodes []*liveNode, name, folder string, services []string, checks map[string]configuredCheck) *liveNode {
	for _, n := range nodes {
		if strings.EqualFold(n.name, cmp.Or(name, hostOf(folder))) {
			return n
		}
	}

	if name != "" || len(services)+len(checks) == 0 {
		return nil
	}

	candidates := slices.DeleteFunc(slices.Clone(nodes), func(n *liveNode) bool { return len(n.lacks(services, checks)) > 0 })
	if len(candidates) != 1 {
		return nil
	}

	return candidates[0]
}

// lacks describes the services and checks that the node doesn't have.
func (n *liveNode) lacks(services []string, checks map[string]configuredCheck) (absent []string) {
	listed := map[string]bool{}
	for _, service := range n.services {
		listed[consul.NewObject(service).Text("ID")] = true
	}

	for _, id := range services {
		if !listed[id] {
			absent = append(absent, "service "+oneLine(id))
		}
	}

	for _, id := range slices.Sorted(maps.Keys(checks)) {
		if !slices.ContainsFunc(n.checks[checks[id].serviceID], func(c liveCheck) bool { return c.CheckID == id }) {
			absent = append(absent, "check "+oneLine(id))
		}
	}

	return absent
}

// configure adds definitions from one directory. If two directories disagree about a check, neither defines it.
func (n *liveNode) configure(checks map[string]configuredCheck) {
	if n.configured == nil {
		n.configured = map[string]configuredCheck{}
	}

	for id, c := range checks {
		if earlier, known := n.configured[id]; known && !earlier.Equal(c.Object) {
			c = configuredCheck{}
		}

		n.configured[id] = c
	}
}

// configuredChecks returns the IDs of the services in a host's files, and their checks by the IDs that Consul assigns.
func (h *host) configuredChecks() (services []string, checks map[string]configuredCheck) {
	checks = map[string]configuredCheck{}

	add := func(serviceID string, definitions []consul.Object) {
		for id, o := range consul.CheckIDs(serviceID, definitions) {
			checks[id] = configuredCheck{o, serviceID}
		}
	}

	for n, o := range slices.Concat(h.services, h.registered) {
		list := consul.ConfiguredChecks
		if n >= len(h.services) {
			list = requestChecksWithoutScripts
		}

		id := cmp.Or(o.Text("ID"), o.Text("Name"), o.Text("Service"))
		sidecar := o.Object("Connect").Object("SidecarService")
		services = append(services, id)

		add(id, list(o))
		add(cmp.Or(sidecar.Text("ID"), id+"-sidecar-proxy"), list(sidecar))
	}

	for _, o := range h.checks {
		checks[cmp.Or(o.Text("CheckID"), o.Text("ID"), o.Text("Name"))] = configuredCheck{o, o.Text("ServiceID")}
	}

	return services, checks
}

// requestChecksWithoutScripts returns the checks of a saved registration. Only an agent's own configuration may
// define a script: see consul.ReadConfiguredService.
func requestChecksWithoutScripts(o consul.Object) []consul.Object {
	checks := consul.RequestChecks(o)
	for n, c := range checks {
		checks[n] = c.Without("Args")
	}

	return checks
}
