package catalog

import (
	"path/filepath"
	"slices"
	"strings"
)

// A Workload tells the processes of a service from others on the host. Everything that is
// set must match.
type Workload struct {
	// User runs them: a name of the host, or a number.
	User string `json:"user,omitempty"`
	// Unit is their system unit of systemd. "*" stands for any text.
	Unit string `json:"unit,omitempty"`
	// Path is the absolute path of their program.
	Path string `json:"path,omitempty"`
	// Container is the name of their container, ContainerLabel one of its labels as
	// "KEY=VALUE".
	Container      string `json:"container,omitempty"`
	ContainerLabel string `json:"container_label,omitempty"`
	// NomadTask is their task, as "NAMESPACE/JOB/TASK".
	NomadTask string `json:"nomad_task,omitempty"`
}

// maxUser is the length of a user's name, see useradd(8).
const maxUser = 32

func (w Workload) validate(p *Problems) {
	has := func(v, others string) bool {
		return strings.ContainsFunc(v, func(r rune) bool { return r <= ' ' || r > '~' }) || strings.ContainsAny(v, others)
	}
	if len(w.User) > maxUser || has(w.User, ":/") {
		p.Add("workload.user", "%q is no user: write the name or the number of one", w.User)
	}
	if w.Unit != "" && (has(w.Unit, "/?[]") || !slices.Contains([]string{".service", ".scope"}, filepath.Ext(w.Unit))) {
		p.Add("workload.unit", "%q is no unit: write its whole name, such as \"web.service\" or \"web@*.service\"", w.Unit)
	}
	if w.Path != "" && !filepath.IsAbs(w.Path) {
		p.Add("workload.path", "%q is relative: write the absolute path of the program", w.Path)
	}
	if has(w.Container, "/=") {
		p.Add("workload.container", "%q is no name of a container: write it as docker ps shows it", w.Container)
	}
	if w.ContainerLabel != "" && strings.Index(w.ContainerLabel, "=") < 1 {
		p.Add("workload.container_label", "%q: write KEY=VALUE", w.ContainerLabel)
	}
	if parts := strings.Split(w.NomadTask, "/"); w.NomadTask != "" && (len(parts) < 3 || slices.Contains(parts, "")) {
		p.Add("workload.nomad_task", "%q: write NAMESPACE/JOB/TASK, such as \"default/shop/web\"", w.NomadTask)
	}
}
