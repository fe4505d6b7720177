package nomadjob

import (
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/internal/platform/nomad"
)

var (
	// These match Traefik's options as flags, environment variables, YAML and TOML. They capture a value of false.
	connectAware     = regexp.MustCompile(`(?i)connectAware\b["']?(\s*[:=]\s*["']?false)?`)
	connectByDefault = regexp.MustCompile(`(?i)connectByDefault\b["']?(\s*[:=]\s*["']?false)?`)
)

func enables(text string, option *regexp.Regexp) bool {
	return slices.ContainsFunc(option.FindAllStringSubmatch(text, -1), func(match []string) bool { return match[1] == "" })
}

func groupEnables(group nomad.Group, option *regexp.Regexp) bool {
	return slices.ContainsFunc(group.Tasks, func(task nomad.Task) bool { return enables(taskText(task), option) })
}

// traefik judges a task's text as Traefik's configuration.
func (j *judge) traefik(in, text string) {
	if enables(text, connectAware) {
		j.add(Needs, in, needClients, "Traefik's connectAware mode gets its certificate only with a token of its own, and if this setting lists its serviceName")
		j.add(nomad.Differs, in, "connectAware", "works only with the built-in CA, and with destinations whose hosts run mesh-proxy")
	}
	if enables(text, connectByDefault) {
		j.add(Needs, in, needByDefault, "Traefik's connectByDefault mode depends on this setting on the destinations' hosts")
	}
}

// traefikRoute judges a sidecar service's tags for Traefik, which can have any prefix.
func (j *judge) traefikRoute(in string, service nomad.Service) {
	tags := slices.Concat(service.Tags, service.CanaryTags, service.Connect.SidecarService.Tags)

	routed, connect := map[string]bool{}, map[string]bool{}
	for _, tag := range tags {
		key, value, _ := strings.Cut(strings.ToLower(tag), "=")
		key = strings.TrimSpace(key)
		enabled, err := strconv.ParseBool(strings.TrimSpace(value))
		enabled = enabled || err != nil // a variable can be true

		if prefix, ok := strings.CutSuffix(key, ".consulcatalog.connect"); ok {
			connect[prefix] = connect[prefix] || enabled
			routed[prefix] = true
		} else if prefix, ok := strings.CutSuffix(key, ".enable"); ok && enabled && (j.survey.connectByDefault || strings.Contains(prefix, "traefik")) {
			routed[prefix] = true
		} else if prefix, _, ok := strings.Cut(strings.Replace(key, ".tcp.", ".http.", 1), ".http.routers."); ok {
			routed[prefix] = true
		}
	}

	var explicit, byDefault bool
	for prefix := range routed {
		enabled, tagged := connect[prefix]
		explicit = explicit || enabled
		// Without a published port, Connect is the only way in, even if Traefik's job isn't among these.
		byDefault = byDefault || !tagged && (j.survey.connectByDefault || !j.published[service.PortLabel])
	}
	if !explicit && !byDefault {
		return
	}

	j.add(Needs, in, needClients, "Traefik calls it through Connect, which depends on this setting on Traefik's hosts")
	if byDefault {
		j.add(Needs, in, needByDefault, "has a Traefik route without a consulcatalog.connect tag, which depends on this setting on the service's hosts")
	}
	if len(service.CanaryTags) > 0 {
		j.add(nomad.Differs, in, "canary_tags", "instances on one host share an address, so Traefik's routes cannot tell a canary from the others")
	}
}

// native judges a Connect-native service. Traefik is the only such application that is known to work.
func (j *judge) native(finding nomad.Finding, traefikTasks map[string]bool, service nomad.Service) {
	in := "service " + service.Name
	aware, isTraefik := traefikTasks[service.TaskName]

	switch {
	case aware:
		j.add(nomad.Differs, in, finding.Setting, "Traefik can call the mesh, but cannot accept Connect calls itself")
	case isTraefik:
		j.add(Unevaluated, in, finding.Setting, "works only for Traefik's connectAware mode, and the job doesn't show that configuration")
	default:
		j.add(finding.Severity, in, finding.Setting, finding.Text)
	}
}

// traefikTasks maps the tasks that run Traefik to whether they enable connectAware. The empty name stands for any task.
func traefikTasks(group nomad.Group) map[string]bool {
	tasks := map[string]bool{}
	for _, task := range group.Tasks {
		image, _ := task.Config["image"].(string)
		repository, _, _ := strings.Cut(image[strings.LastIndex(image, "/")+1:], ":")
		aware := enables(taskText(task), connectAware)
		if aware || repository == "traefik" {
			tasks[task.Name] = aware
			tasks[""] = tasks[""] || aware
		}
	}
	return tasks
}
