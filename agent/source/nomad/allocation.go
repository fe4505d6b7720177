package nomad

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// allocation and the types below are the relevant parts of Nomad's responses.
type allocation struct {
	ID, Name, Namespace, TaskGroup string
	DesiredStatus, ClientStatus    string
	CreateTime                     int64
	Job                            nomad.Job
	TaskStates                     map[string]taskState
	DeploymentID                   string
	DeploymentStatus               deploymentStatus
	NetworkStatus                  struct{ Address, AddressIPv6 string }
	AllocatedResources             struct{ Shared struct{ Ports []port } }

	// node is the client as it was when the allocation was first seen. Only allocations that need its variables have it.
	node *clientNode
}

type (
	group   = nomad.Group
	task    = nomad.Task
	service = nomad.Service
	port    = nomad.Port
)

type deploymentStatus struct {
	Canary  bool
	Healthy *bool // nil until Nomad has decided
}

type taskState struct {
	State     string
	StartedAt time.Time
	Events    []struct{ Type string }
}

type checkResult struct{ Service, Task, Check, Status string }

func (a allocation) ended() bool {
	return !slices.Contains([]string{"pending", "running", "unknown"}, a.ClientStatus)
}

// job returns the ID of the job that the author wrote, not of a periodic or dispatched child job.
func (a allocation) job() string { return cmp.Or(a.Job.ParentID, a.Job.ID) }

func (a allocation) group() group {
	for _, g := range a.Job.TaskGroups {
		if g.Name == a.TaskGroup {
			return g
		}
	}
	return group{}
}

// hasAddress reports whether one of the allocation's mesh services sets its address, which can refer to the node.
func (a allocation) hasAddress() bool {
	return slices.ContainsFunc(a.members(), func(m member) bool { return m.Address != "" })
}

// checked reports whether Nomad runs checks for any of the allocation's mesh services.
func (a allocation) checked() bool {
	return a.ClientStatus != "pending" && slices.ContainsFunc(a.members(), func(m member) bool { return len(m.Checks) > 0 })
}

// stopping reports whether a task has been told to stop since it last started. Its state remains "running" until it exits.
func (t taskState) stopping() bool {
	for _, e := range slices.Backward(t.Events) {
		switch e.Type {
		case "Started":
			return false
		case "Restart Signaled", "Waiting for shutdown delay", "Killing", "Terminated", "Leader Task Dead", "Sibling Task Failed":
			return true
		}
	}
	return false
}

// member is one of an allocation's services that has opted in to the mesh.
type member struct {
	service
	labels source.Labels
}

// members returns the allocation's mesh services. Job and group metadata provide defaults for each
// service. If there are no services, the metadata describes one for the whole group. Only the first
// service inherits the name, ports, upstreams and metrics.
func (a allocation) members() (all []member) {
	g := a.group()
	services, meta := slices.Clone(g.Services), map[string]map[string]string{}
	for _, t := range g.Tasks {
		meta[t.Name] = t.Meta
		for _, s := range t.Services {
			s.TaskName = t.Name
			services = append(services, s)
		}
	}
	services = slices.DeleteFunc(services, func(s service) bool { return s.Provider != "nomad" && len(source.LabelsOf(s.Meta, pairs(s.Tags))) == 0 })
	for _, t := range g.Tasks {
		if len(source.LabelsOf(t.Meta)) > 0 && !slices.ContainsFunc(services, func(s service) bool { return s.TaskName == t.Name }) {
			services = append(services, service{Name: a.job(), TaskName: t.Name})
		}
	}
	if len(services) == 0 {
		services = []service{{Name: a.job()}}
	}
	defaults := source.LabelsOf(a.Job.Meta, g.Meta)
	for _, s := range services {
		m := member{service: s, labels: maps.Clone(defaults)}
		maps.Copy(m.labels, source.LabelsOf(meta[s.TaskName], s.Meta, pairs(s.Tags)))
		if a.DeploymentStatus.Canary {
			m.asCanary()
		}
		if s.Provider != "nomad" {
			m.Checks = nil // Consul runs them
		}
		if m.labels.Wanted() {
			all = append(all, m)
			maps.DeleteFunc(defaults, func(key, _ string) bool {
				return key == "service" || key == "default_port" || strings.HasPrefix(key, "port") || strings.HasPrefix(key, "upstream") ||
					strings.HasPrefix(key, "metrics")
			})
		}
	}
	return all
}

// asCanary replaces tags and metadata as Nomad does, but keeps the mesh's labels, because a canary still needs its upstreams.
func (m *member) asCanary() {
	maps.Copy(m.labels, source.LabelsOf(m.CanaryMeta, pairs(m.CanaryTags)))
	if len(m.CanaryTags) > 0 {
		m.Tags = m.CanaryTags
	}
	if len(m.CanaryMeta) > 0 {
		m.Meta = m.CanaryMeta
	}
}

// pairs parses tags as KEY=VALUE. A key without a value means "true".
func pairs(tags []string) map[string]string {
	all := map[string]string{}
	for _, tag := range tags {
		key, value, ok := strings.Cut(tag, "=")
		if all[key] = value; !ok {
			all[key] = "true"
		}
	}
	return all
}

var variable = regexp.MustCompile(`\$\{[^}]*\}`)

// expander returns a function that interpolates the variables that can be derived from the allocation.
// The API returns jobs uninterpolated.
func (a allocation) expander(taskName string, ports map[string]uint16) func(string) string {
	known := map[string]string{
		"NOMAD_ALLOC_ID": a.ID, "NOMAD_SHORT_ALLOC_ID": a.short(), "NOMAD_NAMESPACE": a.Namespace,
		"NOMAD_ALLOC_INDEX": strings.TrimSuffix(a.Name[strings.LastIndexByte(a.Name, '[')+1:], "]"),
		"NOMAD_JOB_ID":      a.Job.ID, "NOMAD_JOB_NAME": a.Job.Name, "NOMAD_JOB_PARENT_ID": a.Job.ParentID,
		"NOMAD_GROUP_NAME": a.TaskGroup, "NOMAD_TASK_NAME": taskName,
	}
	metas := []map[string]string{a.Job.Meta, a.group().Meta}
	for _, t := range a.group().Tasks {
		if t.Name == taskName {
			metas = append(metas, t.Meta)
		}
	}
	for _, meta := range metas {
		for key, value := range meta {
			known["NOMAD_META_"+key], known["NOMAD_META_"+strings.ToUpper(key)] = value, value
		}
	}
	for label, number := range ports {
		known["NOMAD_PORT_"+label] = strconv.Itoa(int(number))
	}
	return func(text string) string {
		return variable.ReplaceAllStringFunc(text, func(name string) string { return cmp.Or(known[name[2:len(name)-1]], name) })
	}
}

// short returns the abbreviated ID that Nomad's CLI shows.
func (a allocation) short() string { return a.ID[:min(len(a.ID), 8)] }
