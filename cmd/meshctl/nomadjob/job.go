// Package nomadjob reads Nomad jobs from job files or from a running Nomad, and judges whether each of them runs unchanged once
// meshd replaces Consul. It runs no Nomad code, and reports the parts of a job file that it cannot evaluate instead of guessing.
package nomadjob

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/inputfile"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// maxJSON is the size limit of a file, and of a response from Nomad.
const maxJSON = 64 << 20

// maxName bounds the cost of expanding a service's name. Nomad rejects far shorter names.
const maxName = 512

// A Job is a Nomad job and its source. A file that cannot be parsed yields a Job without an ID.
type Job struct {
	nomad.Job
	// Where is the path of the file, or "Nomad".
	Where string

	extra extra
	// gaps describe the parts of the job that could not be evaluated.
	gaps []gap
	// templateServices are the names of the services in a file that has yet to be rendered.
	templateServices []string
}

// ServiceNames returns the names of the job's Consul services. It omits names that depend on where the job runs.
func (job Job) ServiceNames() []string {
	names := slices.Clone(job.templateServices)
	for _, g := range job.TaskGroups {
		for _, s := range slices.Concat(g.Services, taskServices(g)) {
			if s.Provider != "nomad" {
				names = append(names, s.Name)
			}
		}
	}
	return slices.DeleteFunc(names, func(name string) bool { return strings.ContainsAny(name, "${[") })
}

func taskServices(g nomad.Group) (all []nomad.Service) {
	for _, t := range g.Tasks {
		all = append(all, t.Services...)
	}
	return all
}

// nameServices gives services Nomad's default name, and expands the variables in names that are the same for every allocation.
func (job Job) nameServices() {
	name := func(services []nomad.Service, group, task string) {
		own := cmp.Or(job.Name, job.ID)
		if len(own)+len(job.ID)+len(job.Namespace)+len(group)+len(task) > maxName {
			return
		}

		base := strings.TrimSuffix(own+"-"+group+"-"+task, "-")
		expand := strings.NewReplacer("${BASE}", base, "${JOB}", own, "${TASKGROUP}", group, "${TASK}", task,
			"${NOMAD_JOB_NAME}", own, "${NOMAD_JOB_ID}", job.ID, "${NOMAD_GROUP_NAME}", group, "${NOMAD_TASK_NAME}", task, "${NOMAD_NAMESPACE}", job.Namespace)
		for i, s := range services {
			if len(s.Name) <= maxName {
				services[i].Name = expand.Replace(cmp.Or(s.Name, base))
			}
		}
	}
	for _, g := range job.TaskGroups {
		name(g.Services, g.Name, "")
		for _, t := range g.Tasks {
			name(t.Services, g.Name, t.Name)
		}
	}
}

// extra has the parts of a job that only the verdict needs. Its groups and tasks line up with the job's.
type extra struct {
	TaskGroups []struct {
		Services []serviceExtra
		Tasks    []taskExtra
		Networks []struct{ DNS struct{ Searches []any } }
	}
}

type taskExtra struct {
	Services   []serviceExtra
	Identities []struct{ Name string }
	Artifacts  []artifact
	Consul     struct{ Cluster, Partition string }
	Actions    []struct {
		Command string
		Args    []any
	}
}

type serviceExtra struct {
	Kind, Cluster string
	Identity      *struct{}
	Checks        []struct {
		Command string
		Args    []any
	}
}

func readFile(path string) ([]byte, error) {
	limit := inputfile.Limit{Bytes: maxJSON, Advice: "check that it belongs to a Nomad job"}
	data, err := limit.ReadRegularFile(path)
	return inputfile.Text(data), err
}

func unknownJob(where, reason string, err error) Job {
	return Job{Where: where, gaps: []gap{{reason, err.Error()}}}
}

// Parse returns the jobs in an HCL or JSON file. Other valid files, such as variable files and volume specifications, have none.
// The function file() in an HCL file reads from disk.
func Parse(path string, data []byte, variables Variables) []Job {
	jobs := parseFile(path, data, variables)
	if len(jobs) == 0 {
		return nil
	}

	kind := templateKind(path, data, jobs[0].ID != "")
	if kind == "" {
		return jobs
	}

	// Findings about placeholders would be guesses.
	job := unknownJob(path, reasonUnrendered, fmt.Errorf("the file is %s: render it first, or check the submitted job with --nomad instead", kind))
	job.ID, job.Namespace = jobs[0].ID, jobs[0].Namespace
	job.templateServices = jobs[0].ServiceNames()
	return []Job{job}
}

func parseFile(path string, data []byte, variables Variables) []Job {
	if text := bytes.TrimSpace(data); bytes.HasPrefix(text, []byte("{")) || json.Valid(text) {
		return parseJSONFile(path, text)
	}
	file, err := parseHCL(path, data)
	if err != nil {
		return []Job{unknownJob(path, reasonSyntax, fmt.Errorf("%w: if the file is a template or HCL1, check the submitted job with --nomad instead", err))}
	}

	e := newEvaluator(file, filepath.Dir(path), variables)
	var jobs []Job
	for _, b := range file.Blocks {
		if b.Type != "job" {
			continue
		}
		e.gaps = nil
		o := e.job(b)
		schema := schemaCheck{gaps: e.gaps}
		schema.container(o)

		job := Job{Where: path, gaps: schema.gaps}
		if err := cmp.Or(decode("job", o, reflect.ValueOf(&job.Job).Elem()), decode("job", o, reflect.ValueOf(&job.extra).Elem())); err != nil {
			job = unknownJob(path, reasonInvalid, fmt.Errorf("%w: if the file is a template, check the submitted job with --nomad instead", err))
		} else if job.ID == "" {
			job = unknownJob(path, reasonInvalid, errors.New("the job has no name"))
		} else if len(job.TaskGroups) == 0 && len(job.gaps) == 0 {
			job.gaps = []gap{{reasonInvalid, "the job has no groups"}}
		}

		job.embedArtifacts(e.meter)
		job.nameServices()
		jobs = append(jobs, job)
	}
	return jobs
}

// parseJSONFile reads the output of "nomad job run -output" or "nomad job inspect", a job without that envelope, or a list of these.
func parseJSONFile(path string, data []byte) (jobs []Job) {
	var documents []json.RawMessage
	if json.Unmarshal(data, &documents) != nil {
		if !json.Valid(data) {
			return []Job{unknownJob(path, reasonSyntax, errors.New("invalid JSON"))}
		}
		documents = []json.RawMessage{data}
	}
	for _, document := range documents {
		var top struct{ Job, TaskGroups json.RawMessage }
		if json.Unmarshal(document, &top) != nil || top.TaskGroups == nil && !bytes.HasPrefix(top.Job, []byte("{")) {
			continue
		}
		if top.TaskGroups == nil {
			document = top.Job
		}
		jobs = append(jobs, parseJSON(path, document))
	}

	if len(jobs) > 0 && len(jobs) < len(documents) {
		jobs = append(jobs, unknownJob(path, reasonInvalid, errors.New("some entries in the list are not jobs")))
	}
	return jobs
}

func parseJSON(where string, data []byte) Job {
	job := Job{Where: where}
	var fields object
	if err := cmp.Or(json.Unmarshal(data, &job.Job), json.Unmarshal(data, &job.extra), json.Unmarshal(data, &fields)); err != nil {
		return unknownJob(where, reasonInvalid, fmt.Errorf("invalid job: %w", err))
	}
	if job.ID = cmp.Or(job.ID, job.Name); job.ID == "" || len(job.TaskGroups) == 0 {
		return unknownJob(where, reasonInvalid, errors.New("the job has no ID or no TaskGroups: "+useJSON))
	}

	schema := schemaCheck{ignoreZero: true}
	schema.container(fields)
	job.gaps = schema.gaps

	job.Namespace = cmp.Or(job.Namespace, "default")
	job.nameServices()
	return job
}
