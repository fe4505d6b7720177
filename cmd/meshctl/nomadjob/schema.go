package nomadjob

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// knownFields returns the settings of a block within a service whose effect on meshd is known, with their names in both HCL
// and JSON. It returns "" for a value that has no fixed keys, such as meta. All names are normalized.
func knownFields(parent, block string) string {
	switch block {
	case "service", "services":
		switch parent {
		case "listener", "listeners":
			return "name hosts tls requestheaders responseheaders maxconnections maxpendingrequests maxconcurrentrequests"
		case "terminating":
			return "name cafile certfile keyfile sni"
		}
		return `id name provider cluster namespace kind port portlabel task taskname address addressmode tags canarytags meta
			canarymeta taggedaddresses enabletagoverride onupdate weights identity check checks checkrestart connect`
	case "check", "checks":
		return `id name type command args path protocol port portlabel expose addressmode advertise interval timeout initialstatus
			notes tlsservername tlsskipverify header method body checkrestart grpcservice grpcusetls task taskname onupdate
			successbeforepassing failuresbeforecritical failuresbeforewarning`
	case "checkrestart":
		return "limit grace ignorewarnings"
	case "weights":
		return "passing warning"
	case "connect":
		return "native gateway sidecarservice sidecartask"
	case "sidecarservice":
		return "tags port proxy meta disabledefaulttcpcheck"
	case "sidecartask":
		return `name driver user config env resources meta killtimeout killsignal logs logconfig shutdowndelay
			volumemount volumemounts identity identities`
	case "proxy":
		if parent == "gateway" {
			return "connecttimeout envoygatewaybindtaggedaddresses envoygatewaybindaddresses envoygatewaynodefaultbind envoydnsdiscoverytype config"
		}
		return "localserviceaddress localserviceport expose exposeconfig upstreams transparentproxy config"
	case "expose", "exposeconfig":
		return "path paths"
	case "path", "paths":
		return "path protocol localpathport listenerport"
	case "upstreams":
		return `destinationname destinationnamespace destinationpeer destinationpartition destinationtype datacenter
			localbindport localbindaddress localbindsocketpath localbindsocketmode meshgateway config`
	case "meshgateway":
		return "mode"
	case "transparentproxy":
		return "uid outboundport excludeinboundports excludeoutboundports excludeoutboundcidrs excludeuids nodns"
	case "gateway":
		return "proxy ingress terminating mesh"
	case "ingress":
		return "tls listener listeners"
	case "listener", "listeners":
		return "port protocol service services"
	case "terminating":
		return "service services"
	case "tls":
		return "enabled tlsminversion tlsmaxversion ciphersuites sds"
	case "requestheaders", "responseheaders":
		return "add set remove"
	default:
		return ""
	}
}

func normalize(key string) string { return strings.ToLower(strings.ReplaceAll(key, "_", "")) }

// A schemaCheck finds the settings in a job's services that decoding would silently drop, such as those of a newer Nomad.
type schemaCheck struct {
	// ignoreZero is set for JSON, in which Nomad also lists the fields that a job doesn't set.
	ignoreZero bool
	gaps       []gap
}

// container checks the services of a job, a group or a task.
func (c *schemaCheck) container(value any) {
	for _, element := range list(value) {
		fields, _ := element.(object)
		for _, key := range slices.Sorted(maps.Keys(fields)) {
			switch normalize(key) {
			case "group", "taskgroups", "task", "tasks":
				c.container(fields[key])
			case "service", "services":
				c.block("service", "", "service", fields[key])
			case "connect", "check", "dynamic":
				c.unknown(key, fields[key])
			}
		}
	}
}

func (c *schemaCheck) block(path, parent, block string, value any) {
	known := strings.Fields(knownFields(parent, block))
	for _, element := range list(value) {
		// Traefik's tags, and the text that a check sends or runs, can contain templates of their own.
		text, _ := element.(string)
		verbatim := block == "args" || block == "body" || strings.HasSuffix(block, "tags") && !strings.HasPrefix(text, "{{")
		if strings.Contains(text, "{{") && !verbatim {
			c.gaps = append(c.gaps, gap{reasonUnrendered, path + " has a placeholder, so the file appears to be a Jinja template"})
		}

		fields, ok := element.(object)
		if !ok || len(known) == 0 {
			continue
		}
		for _, key := range slices.Sorted(maps.Keys(fields)) {
			if slices.Contains(known, normalize(key)) {
				c.block(path+"."+key, block, normalize(key), fields[key])
			} else if key != labelKey {
				c.unknown(path+"."+key, fields[key])
			}
		}
	}
}

func (c *schemaCheck) unknown(path string, value any) {
	isZero := len(list(value)) == 0 || slices.Contains([]any{"", false, 0.0}, value)
	if !c.ignoreZero || !isZero {
		c.gaps = append(c.gaps, gap{reasonSetting, fmt.Sprintf("unknown setting %s: meshd would ignore it", path)})
	}
}
