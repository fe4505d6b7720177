package source_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

func importedFile(upstreams ...catalog.Upstream) source.Service {
	return source.Service{Origin: "pg.yaml", Lasting: true, Definition: catalog.Definition{
		Name: "pg", Port: 5432, Tags: []string{"primary"}, Upstreams: upstreams,
		Meta: map[string]string{consul.MetaReplaceable: "true"},
	}}
}

func registration(upstreams ...catalog.Upstream) source.Service {
	d := catalog.Definition{Name: "pg", Address: "192.0.2.1", Port: 6432, Tags: []string{"replica"}, Upstreams: upstreams}

	return source.Service{
		Origin: "registration", Definition: d, Registration: &source.Registration{Definition: d, Sidecar: len(upstreams) > 0},
	}
}

func TestReplacedFileNeverReturns(t *testing.T) {
	for name, takeOver := range map[string]func(*host){
		"file first": func(h *host) {
			h.files.has(importedFile())
			h.want("pg.yaml")
			h.engine.has(registration())
			h.want("registration")
		},
		"registration first": func(h *host) {
			h.engine.has(registration())
			h.want("registration")
			h.files.has(importedFile())
			h.want("registration")
		},
		"only a deregistration": func(h *host) {
			h.files.has(importedFile())
			h.want("pg.yaml")
			check.NoError(h.t, h.set.Retire("default/pg/pg"))
			h.want("")
		},
	} {
		t.Run(name, func(t *testing.T) {
			onHost(t, func(h *host) {
				takeOver(h)
				h.engine.has()
				h.want("")
				h.files.has()
				h.want("")

				check.NoError(h.t, h.dir.Write("sources.json", []byte(`{"boot": "an earlier one"}`)))
				h.restart()
				h.files.has(importedFile())
				h.want("")

				unmarked := importedFile()
				unmarked.Definition.Meta = nil
				h.files.has(unmarked)
				h.want("pg.yaml")
			})
		})
	}
}

func TestFilesThatDoNotYield(t *testing.T) {
	for name, edit := range map[string]func(file, other *source.Service){
		"unmarked":    func(file, _ *source.Service) { file.Definition.Meta = nil },
		"workload":    func(file, _ *source.Service) { file.Definition.Workload.User = "postgres" },
		"protect":     func(file, _ *source.Service) { file.Definition.Protect = true },
		"adoptable":   func(file, _ *source.Service) { file.Definition.Adoptable = true },
		"not a file":  func(file, _ *source.Service) { file.Lasting = false },
		"container":   func(_, other *source.Service) { other.Registration = nil },
		"foreign job": func(_, other *source.Service) { other.Tenancy = catalog.Tenancy{Namespace: "a", NomadNamespace: "a"} },
	} {
		t.Run(name, func(t *testing.T) {
			onHost(t, func(h *host) {
				file, other := importedFile(), registration()
				edit(&file, &other)
				h.files.has(file)
				h.engine.has(other)
				h.want("pg.yaml, registration: .* is also defined in pg.yaml.*")
			})
		})
	}
}

func TestWorkloadBlockEndsTheReplacement(t *testing.T) {
	onHost(t, func(h *host) {
		file := importedFile()
		h.files.has(file)
		h.engine.has(registration())
		h.want("registration")

		file.Definition.Workload.User = "postgres"
		h.files.has(file)
		h.want("pg.yaml, registration: .* is also defined in pg.yaml.*")

		if tags := h.set.Definitions()[0].Tags; len(tags) > 0 {
			h.t.Errorf("the imported tags are back: %q", tags)
		}
	})
}

func TestRejectedRegistrationKeepsTheFile(t *testing.T) {
	onHost(t, func(h *host) {
		h.files.has(importedFile())
		h.engine.has(registration(catalog.Upstream{Service: "db", LocalPort: 7443}))
		h.want("pg.yaml, registration: 7443 is already used.*")
		h.engine.has()
		h.want("pg.yaml")
	})
}

func TestRegistrationInheritsTheSidecar(t *testing.T) {
	onHost(t, func(h *host) {
		limited := catalog.Upstream{Service: "backup", LocalPort: 9001, Limits: catalog.Limits{Connections: 5}}
		old := catalog.Upstream{Service: "old", LocalPort: 9002}
		changed := catalog.Upstream{Service: "new", LocalPort: 9002}
		expect := func(origin, tags, address string, port uint16, upstreams ...catalog.Upstream) {
			h.t.Helper()
			h.want(origin)

			d := h.set.Definitions()[0]
			got := []any{strings.Join(d.Tags, ","), d.Address, d.Port, d.Upstreams}
			if diff := cmp.Diff([]any{tags, address, port, upstreams}, got); diff != "" {
				h.t.Errorf("(-want +got):\n%s", diff)
			}
		}

		file := importedFile(limited, old)
		file.Definition.Meta[consul.MetaSidecar] = "true"
		h.files.has(file)
		h.engine.has(registration())
		expect("registration", "replica", "", 5432, limited, old)

		h.engine.has(registration(catalog.Upstream{Service: "backup", LocalPort: 9001}, changed))
		expect("registration", "replica", "192.0.2.1", 6432, limited, changed)

		h.engine.has()
		expect("pg.yaml drains", "", "", 0, limited, old)
	})
}

func TestInheritedUpstreamTakesNothingDown(t *testing.T) {
	onHost(t, func(h *host) {
		h.engine.has(registration(), caller("web", "web", 9001, 0))
		h.want("registration, web")
		h.files.has(importedFile(catalog.Upstream{Service: "backup", LocalPort: 9001}))
		h.want("registration, web, registration: 9001 is already used.*")
		h.files.has(importedFile(catalog.Upstream{Service: "backup", LocalAddress: "192.0.2.1", LocalPort: 6432}))
		h.want("registration, web, registration: cannot keep the settings of pg.yaml.*")
	})
}
