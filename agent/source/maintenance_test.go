package source_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

const pgKey = "default/pg/pg"

func fileInMaintenance(reason string) source.Service {
	file := importedFile()
	file.Definition.Meta[consul.MetaMaintenance] = reason

	return file
}

func TestImportedMaintenanceLastsUntilItIsEnded(t *testing.T) {
	for name, end := range map[string]func(*host){
		"by the API": func(h *host) { check.NoError(h.t, h.set.EndMaintenance(pgKey)) },
		"by its file": func(h *host) {
			h.files.has(fileInMaintenance(consul.MaintenanceEnded))
		},
	} {
		t.Run(name, func(t *testing.T) {
			onHost(t, func(h *host) {
				h.files.has(fileInMaintenance("backup"))
				h.want("pg.yaml drains")

				h.files.has()
				h.want("")
				h.restart()
				h.files.has(importedFile())
				h.want("pg.yaml drains")

				check.NoError(h.t, h.set.ResetMaintenance(pgKey))
				check.NoError(h.t, h.set.EndNodeMaintenance())
				h.want("pg.yaml drains")

				end(h)
				h.want("pg.yaml")

				h.files.has(fileInMaintenance("backup"))
				h.restart()
				h.want("pg.yaml")

				if reason := h.set.Definitions()[0].Meta[consul.MetaMaintenance]; reason != "" {
					h.t.Errorf("the metadata still has the reason %q", reason)
				}
			})
		})
	}
}

func TestImportedMaintenanceAppliesToTheRegistration(t *testing.T) {
	onHost(t, func(h *host) {
		h.engine.has(registration())
		h.want("registration")
		h.files.has(fileInMaintenance("backup"))
		h.want("registration drains")

		if got := consul.ListedOf(h.set.Snapshot().Services[0].Listed("")).Maintenance; got != "backup" {
			h.t.Errorf("got the reason %q", got)
		}

		check.NoError(h.t, h.set.EndMaintenance(pgKey))
		h.want("registration")
	})
}

func TestImportedNodeMaintenance(t *testing.T) {
	onHost(t, func(h *host) {
		file := fileInMaintenance("backup")
		file.Definition.Meta[consul.MetaNodeMaintenance] = "new disks"
		h.files.has(file)
		h.want("pg.yaml drains")

		check.NoError(h.t, h.set.EndMaintenance(pgKey))
		h.restart()
		h.want("pg.yaml drains")

		check.NoError(h.t, h.set.EndNodeMaintenance())
		h.restart()
		h.want("pg.yaml")
	})
}

func TestMaintenanceOfAFileService(t *testing.T) {
	onHost(t, func(h *host) {
		h.files.has(fileInMaintenance(consul.MaintenanceEnded))
		h.want("pg.yaml")

		check.NoError(h.t, h.set.StartMaintenance(pgKey, "deploy"))
		h.want("pg.yaml drains")
		h.restart()
		h.want("pg.yaml drains")

		check.NoError(h.t, h.set.ResetMaintenance(pgKey))
		h.want("pg.yaml")
	})
}

func TestOnlyFilesStartMaintenance(t *testing.T) {
	onHost(t, func(h *host) {
		container := fileInMaintenance("backup")
		container.Origin, container.Lasting = "container", false
		h.engine.has(container)
		h.want("container")
	})
}

func TestWorkloadMaintenanceOutlastsRestarts(t *testing.T) {
	onHost(t, func(h *host) {
		container := caller("container", "web", 1, 0)
		key := source.Key(container.Definition)

		isGoneFor := func(d time.Duration) {
			h.engine.has()
			h.want("")
			time.Sleep(d)
			h.engine.has(container)
		}

		h.engine.has(container)
		h.want("container")

		check.NoError(h.t, h.set.SetWorkloadMaintenance(key, "deploy"))
		h.want("container drains")
		h.restart()
		h.want("container drains")

		for range 2 { // only an uninterrupted absence counts
			isGoneFor(45 * time.Minute)
			h.want("container drains")
		}

		check.NoError(h.t, h.set.SetWorkloadMaintenance(key, ""))
		h.want("container")

		check.NoError(h.t, h.set.SetWorkloadMaintenance(key, "deploy"))
		isGoneFor(time.Hour)
		h.want("container")
	})
}
