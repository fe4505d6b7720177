package consulimport

import (
	"cmp"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/nomadjob"
	"github.com/meshd/meshd/internal/platform/consul"
)

// nomadPrefix starts the ID of every service that Nomad registers.
const nomadPrefix = "_nomad-"

// readScheduled reads a registration that Nomad made. It gets no service file, which would outlive the allocation and
// duplicate the instance that Nomad registers with the meshd agent.
func (t *translator) readScheduled(h *host, o consul.Object) {
	id, proxy := o.Text("ID"), o.Object("Proxy")
	name := t.name(o.Text("Namespace"), cmp.Or(proxy.Text("DestinationServiceName"), o.Text("Service"), o.Text("Name")))
	if protocol := consul.ReadProtocol(proxy.Object("Config")); protocol != "" {
		t.scheduledProtocols[name] = protocol
	}
	if strings.HasPrefix(id, nomadPrefix+"task-") {
		t.scheduled[name] = true
	} else { // Nomad's own service
		h.nomadServices = append(h.nomadServices, name.Short())
	}
	h.nomadClient = h.nomadClient || !strings.HasPrefix(id, nomadPrefix+"server-")
	proxy.Object("Config").Skip(proxy.Object("Config").Keys()...)
	proxy.Skip(proxy.Keys()...)
	o.Skip(o.Keys()...)
}

// readJobs adds the services of jobs to those that Nomad clients may run. A batch job or a new one isn't in Consul's catalog.
func (t *translator) readJobs(jobs []nomadjob.Job) {
	for _, job := range jobs {
		for _, name := range job.ServiceNames() {
			t.scheduled[t.name("", name)] = true
		}
	}
}

// allowScheduled lets a Nomad client run the services of all jobs, because Nomad can place them on any client.
func (t *translator) allowScheduled(h *host, node *catalog.Node) {
	node.Services = append(node.Services, h.nomadServices...)
	if !h.nomadClient {
		return
	}
	for name := range t.scheduled {
		node.Services = append(node.Services, name.Short())
	}
	t.Notes = append(t.Notes, Note{
		Where: "node " + node.Name, Effect: Changed,
		Text: "is a Nomad client, so it is allowed to run the services of all current jobs, which need no service files: add the services of new jobs to this node",
	})
}

func (h *host) runsNomad() bool { return h.nomadClient || len(h.nomadServices) > 0 }
