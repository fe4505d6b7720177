package source_test

import (
	"fmt"
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

func scope(names ...string) source.Scope { return source.Scope{Namespace: "default", Names: names} }

// importedAs returns an imported file for a Consul service ID.
func importedAs(id string) source.Service {
	file := importedFile()
	file.Origin, file.Definition.ID = id, consul.InstanceID(id)

	return file
}

func TestDeregistrationBeforeTheFile(t *testing.T) {
	for _, tt := range []struct {
		name, id string
		scope    source.Scope
		want     string
	}{
		{"all services", "pg/1", scope("*"), ""},
		{"its service", "pg/1", scope("api", "p*"), ""},
		{"another ID", "pg-1", scope("*"), "pg/1"},
		{"other services", "pg/1", scope("api", "pg-*"), "pg/1"},
		{"no services", "pg/1", scope(), "pg/1"},
		{"another namespace", "pg/1", source.Scope{Namespace: "shop", Names: []string{"*"}}, "pg/1"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			onHost(t, func(h *host) {
				check.NoError(h.t, h.set.RetireID(tt.id, tt.scope))
				h.restart()

				h.files.has(importedAs("pg/1"))
				h.want(tt.want)
				h.restart()
				h.want(tt.want)

				unmarked := importedAs("pg/1")
				unmarked.Definition.Meta = nil
				h.files.has(unmarked)
				h.want("pg/1")
			})
		})
	}
}

func TestOnlyIDsWithoutAFileAreForgotten(t *testing.T) {
	onHost(t, func(h *host) {
		check.NoError(h.t, h.set.RetireID("had-file", scope("*")))
		check.NoError(h.t, h.set.RetireID("oldest", scope("*")))
		check.NoError(h.t, h.set.RetireID("other-token", scope("pg")))
		h.files.has(importedAs("had-file"))
		h.want("")
		h.files.has()
		h.want("")

		for n := range 1024 {
			check.NoError(h.t, h.set.RetireID(fmt.Sprint("new-", n), scope("*")))
		}

		h.restart()
		h.files.has(importedAs("had-file"), importedAs("oldest"), importedAs("other-token"), importedAs("new-1"))
		h.want("oldest")
	})
}
