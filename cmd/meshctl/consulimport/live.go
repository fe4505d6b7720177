package consulimport

import (
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/platform/consul"
)

// A liveNode is a node in the catalog of a running Consul.
type liveNode struct {
	name string
	// record is the node's own entry in the catalog.
	record   object
	services []object
	// checks are keyed by service ID. The node's own checks have the empty key.
	checks map[string][]liveCheck
	// configured has the definitions from the node's files, by check ID.
	configured map[string]configuredCheck
}

// A liveCheck is a health check in Consul's catalog. Most have an empty Definition, which only their agent knows.
type liveCheck struct {
	Node, CheckID, ServiceID  string
	Name, Type, Status, Notes string
	Definition                object
}

func (c liveCheck) isMaintenance() bool {
	return c.CheckID == api.NodeMaint || strings.HasPrefix(c.CheckID, api.ServiceMaintPrefix)
}

// isSidecarDefault reports whether Consul added the check to a sidecar. The mesh follows the health of the service
// and of its own proxy instead.
func (c liveCheck) isSidecarDefault() bool {
	return c.Name == "Connect Sidecar Listening" || c.isDefaultAlias()
}

func (c liveCheck) isDefaultAlias() bool {
	return strings.HasPrefix(c.Name, "Connect Sidecar Aliasing ")
}

// needsDefinition reports whether a user defined the check.
func (c liveCheck) needsDefinition() bool {
	return c.CheckID != "serfHealth" && !c.isMaintenance() && !c.isSidecarDefault()
}

func (c liveCheck) isFailing() bool {
	return c.Status != api.HealthPassing && c.Status != api.HealthWarning
}

// document returns the node as an agent's configuration, with the check definitions that are known.
func (n *liveNode) document() document {
	var services []any

	for _, service := range n.services {
		id := consul.NewObject(service).Text("ID")
		if checks := n.definitions(id); id != "" && len(checks) > 0 {
			service = maps.Clone(service)
			service["Checks"] = checks
		}

		services = append(services, service)
	}

	fields := object{"node_name": n.name, "node_meta": n.record["Meta"], "services": services, "checks": n.definitions("")}
	maps.Copy(fields, n.otherFields())
	where := "node/" + n.name

	return document{Object: consul.NewObject(fields), where: where, folder: where, live: n}
}

// otherFields returns the parts of the node's record that the mesh has no place for, so that they are reported.
func (n *liveNode) otherFields() object {
	fields := maps.Clone(n.record)
	for _, key := range []string{"ID", "Node", "Address", "Datacenter", "Meta", "CreateIndex", "ModifyIndex"} {
		delete(fields, key)
	}

	tagged, _ := fields["TaggedAddresses"].(object)
	tagged = maps.Clone(tagged)
	maps.DeleteFunc(tagged, func(tag string, address any) bool {
		text, _ := address.(string)
		return text == n.record["Address"] || strings.HasPrefix(tag, "wan") // only other datacenters use those
	})
	fields["TaggedAddresses"] = tagged

	return fields
}

// definitions returns the known definitions of a service's checks.
func (n *liveNode) definitions(serviceID string) (all []any) {
	for _, c := range n.checks[serviceID] {
		if definition := n.definition(c); definition != nil {
			all = append(all, definition)
		}
	}

	return all
}

// missing returns a service's checks whose definitions are unknown.
func (n *liveNode) missing(serviceID string) []liveCheck {
	return slices.DeleteFunc(slices.Clone(n.checks[serviceID]), func(c liveCheck) bool {
		return !c.needsDefinition() || n.definition(c) != nil
	})
}

// definition returns a check as an agent's configuration would define it, or nil. A file's definition takes
// precedence, because the catalog has no place for settings such as thresholds.
func (n *liveNode) definition(c liveCheck) object {
	if !c.needsDefinition() {
		return nil
	}

	// A script from the catalog must not end up in a file that root installs.
	o := consul.NewObject(c.Definition).Without("Args", "ScriptArgs", "Status", "OutputMaxSize")

	if file := n.configured[c.CheckID]; file.defines(c) {
		o = file.Without("ID", "CheckID", "ServiceID")
		if c.isFailing() {
			o = o.Without("Status") // it would get calls until the first result
		}
	}

	var fields object
	if checkType(o) == "" || o.Decode(&fields) != nil {
		return nil
	}

	fields["CheckID"] = c.CheckID
	if !o.Has("Name") {
		fields["Name"] = c.Name
	}

	return fields
}

// checkType returns the type that Consul lists for a definition, or "" if the definition has no target.
func checkType(o consul.Object) string {
	for _, kind := range []struct{ field, name string }{ // in Consul's order of precedence
		{"GRPC", "grpc"},
		{"HTTP", "http"},
		{"TTL", "ttl"},
		{"TCP", "tcp"},
		{"UDP", "udp"},
		{"AliasService", "alias"},
		{"AliasNode", "alias"},
		{"DockerContainerID", "docker"},
		{"Args", "script"},
		{"H2PING", "h2ping"},
		{"OSService", "os_service"},
	} {
		if o.Has(kind.field) {
			return kind.name
		}
	}

	return ""
}

// sidecars returns the IDs of the node's sidecars, by the ID of the instance that they serve.
func (n *liveNode) sidecars(instances []*instance) map[string][]string {
	firstID := map[string]string{} // by service name
	for _, i := range slices.Backward(instances) {
		firstID[i.Name] = i.ID
	}

	all := map[string][]string{}

	for _, service := range n.services {
		o := consul.NewObject(service)
		if api.ServiceKind(o.Text("Kind")) != api.ServiceKindConnectProxy {
			continue
		}

		proxy := o.Object("Proxy")

		served := proxy.Text("DestinationServiceID")
		if served == "" {
			served = firstID[proxy.Text("DestinationServiceName")]
		}

		all[served] = append(all[served], o.Text("ID"))
	}

	return all
}
