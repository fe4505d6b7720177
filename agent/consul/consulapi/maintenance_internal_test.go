package consulapi

import (
	"net/http"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestMaintenanceOfEverySource(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		h := newTestHost(t)
		job := source.Service{Origin: "job", Definition: catalog.Definition{Name: "api", ID: "1", Meta: map[string]string{consul.MetaID: apiID}}}

		h.files.Publish(source.State{Services: []source.Service{
			{Origin: "file", Definition: catalog.Definition{Name: "db"}, Lasting: true},
			{Origin: "container", Definition: catalog.Definition{Name: "web"}},
			job,
		}})

		services := source.NewSet(source.Config{Log: h.host.Log, Dir: h.host.Dir, Sources: []source.Source{&h.files}})
		h.host.Services = func() *source.Set { return services }

		h.host.Nomad = NewNomad(NomadHost{
			Services: services.Snapshot, States: h.host.States, Admission: func(source.Service) source.Admission { return source.Admission{} },
		})
		h.host.Nomad.set(map[string]nomadRegistration{apiID: {
			Service: job.Definition.Ref(), Key: source.Key(job.Definition), Origin: job.Origin, Namespace: "default",
			Echo: []api.AgentService{{ID: apiID}, {ID: apiID + nomad.SidecarSuffix}},
		}})

		var running sync.WaitGroup

		running.Go(func() { _ = services.Run(t.Context()) })
		t.Cleanup(running.Wait)
		synctest.Wait()

		owner, reader := testCaller(h.Server), &caller{host: &h.host}
		reader.rights.Store(&rights{Whoami: client.Whoami{Token: new(client.Token), Rules: catalog.WorkloadRules([]string{"default"}, "")}})

		for id, instanceID := range map[string]string{"db": "db", "web": "web", apiID: apiID, apiID + nomad.SidecarSuffix: apiID} {
			if _, err := h.maintenance(testCall(t.Context(), reader, "enable=true", "id", id)); err == nil || failureOf(err).status != http.StatusForbidden {
				t.Errorf("%s, with a read-only token: %v", id, err)
			}

			for _, enable := range []string{"true", "false"} {
				c := testCall(t.Context(), owner, "reason=deploy&enable="+enable, "id", id)
				check.Must(h.maintenance(c))

				l := localsWithID(h.Server, c, instanceID)[0]
				service, _ := services.Snapshot().Service(l.key)
				listed := slices.ContainsFunc(l.checks, func(c *api.HealthCheck) bool {
					return c.CheckID == api.ServiceMaintPrefix+instanceID && c.Notes == "deploy"
				})

				if want := enable == "true"; service.Drain != want || listed != want {
					t.Errorf("%s with enable=%s: drains=%t, has the check=%t", id, enable, service.Drain, listed)
				}
			}
		}
	})
}
