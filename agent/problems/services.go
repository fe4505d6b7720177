package problems

import (
	"strings"

	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// Files reports service files whose latest version is not in effect.
func Files(r *registry.Registry) []catalog.Problem {
	var all List
	files, folder := r.Faulty()
	if folder != "" {
		all.Add(catalog.ProblemDefinition, "directory-unreadable", catalog.SeverityError, "",
			"cannot read the services directory: %s", folder)
	}
	for _, f := range files {
		service := ""
		if len(f.Services) == 1 {
			service = f.Services[0][:strings.LastIndexByte(f.Services[0], '/')]
		}
		for _, w := range f.Warnings {
			all.AddAbout(f.Name, catalog.ProblemDefinition, "file-warning", catalog.SeverityWarning, service, "%s", w)
		}
		for _, p := range f.Problems {
			all.AddAbout(f.Name, catalog.ProblemDefinition, "file-rejected", catalog.SeverityError, service, "%s", p)
		}
	}
	return all
}

// Sources reports unavailable sources, their rejected credentials, and workloads that could not be added to the mesh.
func Sources(services *source.Snapshot) []catalog.Problem {
	var all List
	for _, s := range services.Sources {
		if s.Rejection != "" {
			all.AddAbout(s.Name, catalog.ProblemDefinition, "credential-rejected", catalog.SeverityError, "", "%s", s.Rejection)
		} else if s.Error != "" {
			all.AddAbout(s.Name, catalog.ProblemDefinition, "source-down", catalog.SeverityError, "",
				"source %s is not responding, so its last known instances remain registered: %s", s.Name, s.Error)
		}
		for _, problem := range s.Problems {
			all.AddAbout(s.Name, catalog.ProblemDefinition, "workload-rejected", catalog.SeverityError, "", "%s", problem)
		}
	}
	return all
}

// Exclusions reports the jobs whose service names belong to another namespace. They are warnings that name no affected service,
// so that one team's job can't make another team's service look broken.
func Exclusions(services *source.Snapshot, owners map[string]string) []catalog.Problem {
	var all List

	reported := map[string]bool{}

	for _, s := range services.Excluded {
		name, job := s.Definition.Ref(), s.Tenancy.NomadNamespace
		owner, excluded := owners[source.Key(s.Definition)]

		subject := job + "/" + name.Name
		if !excluded || reported[subject] {
			continue
		}

		reported[subject] = true

		if job == catalog.UnknownNamespace {
			all.AddAbout(name.String(), catalog.ProblemDefinition, "job-unidentified", catalog.SeverityError, "",
				"%s gets no mesh calls or keys, because service %s belongs to namespace %s and Nomad doesn't list the allocation: "+
					"check that the agent can reach Nomad and read the job", s.Origin, name, owner)

			continue
		}

		all.AddAbout(subject, catalog.ProblemDefinition, "name-conflict", catalog.SeverityWarning, "",
			"name conflict: a job in Nomad namespace %s gets no mesh calls or keys for service %s, which belongs to a file or job of "+
				"namespace %s (%s): rename the job's service, or change nomad.namespaces in agent.hcl to map both to one namespace",
			job, name, owner, s.Origin)
	}

	return all
}

// CaptureOff reports the settings of services that need traffic capture, for a host on which it is off.
func CaptureOff(services []source.Service, seen *view.Snapshot) []catalog.Problem {
	var all List
	for _, s := range services {
		d := s.Definition
		if s.Transparent != nil {
			continue
		}
		if len(d.EgressPorts) > 0 {
			all.Add(catalog.ProblemCapture, "egress-ports-ignored", catalog.SeverityError, d.Ref().String(),
				"egress_ports has no effect for %s because traffic capture is off on this host → meshctl capture on", d.Ref().Short())
		}
		if d.PreservesCallerAddress() {
			all.Add(catalog.ProblemCapture, "caller-address-lost", catalog.SeverityError, d.Ref().String(),
				"%s rejects remote callers because preserve_caller_address requires traffic capture, which is off on this host → meshctl capture on", d.Ref().Short())
		}
		if d.Adoptable {
			if adoption, ok := seen.Adoption(d.Ref()); ok && adoption.Stage != catalog.StageSeen {
				all.Add(catalog.ProblemCapture, "unprotected", catalog.SeverityError, d.Ref().String(),
					"the %s stage has no effect for %s because traffic capture is off on this host → meshctl capture on", adoption.Stage, d.Ref().Short())
			}
		}
		if d.Protect {
			all.Add(catalog.ProblemCapture, "unprotected", catalog.SeverityError, d.Ref().String(),
				"%s is not protected because traffic capture is off on this host → meshctl capture on", d.Ref().Short())
		}
	}
	return all
}
