package nomadjob

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/platform/nomad"
)

var commentLine = regexp.MustCompile(`(?m)^[ \t]*#.*$`)

// A survey is what a set of jobs reveals about their cluster. One job's verdict can depend on another's configuration.
type survey struct {
	services map[string]bool
	// connectByDefault is set if a Traefik calls services through Connect even if they have no tag for it.
	connectByDefault bool
}

func newSurvey(jobs []Job) survey {
	s := survey{services: map[string]bool{"consul": true, "nomad": true, "vault": true}}
	for _, job := range jobs {
		for _, name := range job.ServiceNames() {
			s.services[strings.ToLower(name)] = true
		}
		for _, group := range job.TaskGroups {
			s.connectByDefault = s.connectByDefault || groupEnables(group, connectByDefault)
		}
	}
	return s
}

// taskText returns the parts of a task in which to search for uses of Consul.
func taskText(task nomad.Task) string {
	var text strings.Builder
	for _, template := range task.Templates {
		text.WriteString(template.EmbeddedTmpl + "\n")
	}

	if task.Kind == "" || strings.HasPrefix(task.Kind, "connect-native:") { // Nomad adds the other kinds to run Envoy
		commandLine := []any{task.Config["command"], task.Config["args"]}
		writeText(&text, []any{task.Env, task.Meta, task.Config, commandLine})
	}
	return commentLine.ReplaceAllString(text.String(), "")
}

// writeText writes a list as a command line, and a map as lines of KEY=VALUE.
func writeText(text *strings.Builder, value any) {
	switch v := value.(type) {
	case string:
		text.WriteString(v + " ")
	case []any:
		for _, element := range v {
			writeText(text, element)
		}
	case map[string]string:
		for _, key := range slices.Sorted(maps.Keys(v)) {
			text.WriteString(key + "=" + v[key] + "\n")
		}
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(v)) {
			text.WriteString(key + "=")
			writeText(text, v[key])
			text.WriteString("\n")
		}
	}
}
