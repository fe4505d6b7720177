package consulimport

import (
	"cmp"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/platform/consul"
)

// The classes of documents, other than the kinds of config entries. Each is the root of its canonical paths.
const (
	classACL       = "acl"
	classAgent     = "agent"
	classIntention = "intention"
	classOther     = "other"
	classQuery     = "query"
	classService   = "service"
)

// entryClass returns the class of a config entry.
func entryClass(kind string) string {
	if slices.ContainsFunc(entryKinds(), func(k entryKind) bool { return k.name == kind }) {
		return kind
	}

	return classOther
}

// A location identifies a setting regardless of the file that it is in, its spelling, and its position in lists.
type location struct {
	// path is the canonical path, which says what the setting is: "sidecar.proxy.mode".
	path string
	// subject says whose setting it is: "vm-1/web/connect/sidecarservice/proxy/mode".
	subject string
	// scope has what else distinguishes the objects around the setting, such as the contents of an unnamed route.
	scope []any
}

func canonicalKey(key string) string { return strings.ToLower(strings.ReplaceAll(key, "_", "")) }

// sharedRoots maps the paths of objects that can appear in several places to their canonical paths.
var sharedRoots = sync.OnceValue(func() map[string]string {
	roots := map[string]string{}

	for root, paths := range map[string]string{
		"service":    "agent.service agent.services",
		"sidecar":    "service.connect.sidecarservice",
		"check":      "agent.check agent.checks service.check service.checks sidecar.check sidecar.checks",
		"config":     "sidecar.proxy.config proxy-defaults.config",
		"accesslogs": "sidecar.proxy.accesslogs proxy-defaults.accesslogs",
		"locality":   "agent.locality service.locality sidecar.locality",
		"meshtls":    "mesh.tls.incoming mesh.tls.outgoing",
		"upstreamconfig": `sidecar.proxy.upstreams.config service-defaults.upstreamconfig.defaults
			service-defaults.upstreamconfig.overrides`,
		"meshgateway": `service-defaults.meshgateway proxy-defaults.meshgateway sidecar.proxy.meshgateway
			sidecar.proxy.upstreams.meshgateway upstreamconfig.meshgateway`,
		"transparentproxy": "service-defaults.transparentproxy proxy-defaults.transparentproxy sidecar.proxy.transparentproxy",
	} {
		for path := range strings.FieldsSeq(paths) {
			roots[path] = root
		}
	}

	return roots
})

// locate returns the location of a setting in the document.
func (d document) locate(s consul.Setting) location {
	at := d.locateObject(s.In)
	if s.Key == "" {
		return at
	}

	key := canonicalKey(s.Key)
	if at.path == "service-resolver.failover" || at.path == "service-resolver.subsets" { // keyed by subset
		return location{at.path + ".*", at.subject + "/" + s.Key, at.scope}
	}

	path := at.path + "." + key

	return location{cmp.Or(sharedRoots()[path], path), at.subject + "/" + key, at.scope}
}

func (d document) locateObject(o consul.Object) location {
	at := location{path: d.class, subject: d.class}
	if o.Origin() != nil {
		at = d.locate(*o.Origin())
	}

	fields := o.Anew() // reading it marks nothing
	name := cmp.Or(fields.Text("CheckID"), fields.Text("ID"), fields.Text("Name"))

	if at.path == classService && fields.Text("Kind") == string(api.ServiceKindConnectProxy) {
		at.path = "sidecar"
	}

	switch isRoot := o.Origin() == nil; {
	case at.path == "agent.configentries.bootstrap" || isRoot && d.class == fields.Text("Kind"):
		kind := fields.Text("Kind")
		at = location{path: entryClass(kind), subject: kind + "/" + cmp.Or(fields.Text("Name"), kind)}
	case at.path == classAgent:
		at.subject = d.node
	case (at.path == classService || at.path == "sidecar") && (isRoot || o.IsElement()):
		at.subject = d.node + "/" + cmp.Or(name, fields.Text("Service"))
	case isRoot && d.class == classIntention:
		at.subject += "/" + fields.Text("SourceName") + "/" + fields.Text("DestinationName")
		at.scope = []any{fields.Text("SourceNS"), fields.Text("DestinationNS")}
	case isRoot: // a query's ID is a secret
		at.subject = strings.TrimSuffix(at.subject+"/"+cmp.Or(fields.Text("Name"), fields.Text("Node")), "/")
	case !o.IsElement():
		return at
	case name != "":
		at.subject += "/" + name
	default:
		at.subject = strings.TrimSuffix(at.subject+"/"+fields.Text("DestinationName"), "/")
		at.scope = append(slices.Clip(at.scope), valueOf(o, ""))
	}

	for _, qualifier := range []string{"Namespace", "Partition", "Peer", "SamenessGroup"} {
		if value := fields.Text(qualifier); value != "" && value != "default" {
			at.scope = append(slices.Clip(at.scope), qualifier, value)
		}
	}

	return at
}

// valueOf returns the stable value of an object's field, or of the object if name is empty.
func valueOf(o consul.Object, name string) any { return stableValue(o.Setting(name).Value()) }

// stableValue returns a value without the fields that Consul changes by itself, and without the empty fields that a
// later version adds.
func stableValue(value any) any {
	switch v := value.(type) {
	case []any:
		all := make([]any, len(v))
		for i, element := range v {
			all[i] = stableValue(element)
		}

		return all
	case object:
		stable, fields := object{}, consul.NewObject(v)

		for key, field := range v {
			isVolatile := slices.Contains([]string{"CreateIndex", "ModifyIndex", "RaftIndex", "ContentHash", "Status"}, key)
			if !isVolatile && (fields.Has(key) || field == 0.0) {
				stable[key] = stableValue(field)
			}
		}

		return stable
	default:
		return value
	}
}

// nodeNames returns the first node_name in each directory.
func nodeNames(documents []document) map[string]string {
	names := map[string]string{}
	for _, d := range documents {
		names[d.folder] = cmp.Or(names[d.folder], d.Anew().Text("node_name"))
	}

	return names
}
