package dns

import (
	"slices"
	"strings"

	wire "github.com/miekg/dns"
)

// consulForms is the hint returned for a malformed Consul name.
const consulForms = "expected [TAG.]SERVICE.service[.PORT.port], _SERVICE._TAG.service, SERVICE.virtual or NODE.node, optionally followed by the datacenter"

// The kinds of lookup that are served.
const kindService, kindVirtual, kindNode, kindAddr = "service", "virtual", "node", "addr"

// isConsulKind reports whether a label selects one of Consul's lookups, including those that aren't served.
func isConsulKind(label string) bool {
	return slices.Contains([]string{kindService, kindVirtual, kindNode, kindAddr, "connect", "ingress", "query"}, label)
}

// consulName is a parsed name below a Consul domain. Its fields are lowercase, and empty if the name omits them.
type consulName struct {
	kind string
	// subject is the service, the node or the hexadecimal address. It is empty for a name such as service.consul.
	subject, tag, port                     string
	datacenter, namespace, partition, peer string
}

// parseConsulName parses the labels in front of the domain. It works from the right, because a service or a tag can have the name of a kind.
func parseConsulName(labels []string) (consulName, bool) {
	if len(labels) >= 2 && underscored(labels[:2]) && !slices.ContainsFunc(labels, isConsulKind) {
		labels = slices.Concat(labels[:2], []string{kindService}, labels[2:]) // optional in the RFC 2782 form
	}
	name, rest := cutQualifiers(labels)
	if len(rest) < 2 || !isConsulKind(rest[len(rest)-1]) {
		name, rest = cutDatacenter(labels)
	}
	if len(rest) == 0 || !isConsulKind(rest[len(rest)-1]) {
		return consulName{}, false
	}
	name.kind, rest = rest[len(rest)-1], rest[:len(rest)-1]
	switch last := len(rest) - 1; {
	case last < 0:
	case name.kind != kindService:
		name.subject = strings.Join(rest, ".")
	case last == 1 && underscored(rest):
		if name.subject = rest[0][1:]; rest[1] != "_tcp" {
			name.tag = rest[1][1:]
		}
	default:
		name.subject, name.tag = rest[last], strings.Join(rest[:last], ".")
	}
	return name, true
}

func underscored(labels []string) bool {
	return !slices.ContainsFunc(labels, func(label string) bool { return len(label) < 2 || label[0] != '_' })
}

// cutQualifiers removes trailing pairs such as "shop.ns" and "dc1.dc".
func cutQualifiers(labels []string) (name consulName, rest []string) {
	for n := len(labels); n >= 2; n = len(labels) {
		var field *string
		switch labels[n-1] {
		case "dc":
			field = &name.datacenter
		case "ns":
			field = &name.namespace
		case "ap":
			field = &name.partition
		case "port":
			field = &name.port
		case "peer":
			field = &name.peer
		}
		if field == nil || *field != "" {
			break
		}
		*field, labels = labels[n-2], labels[:n-2]
	}
	return name, labels
}

// cutDatacenter removes a trailing [NAMESPACE.]DATACENTER that follows a kind.
func cutDatacenter(labels []string) (name consulName, rest []string) {
	switch n := len(labels); {
	case n >= 1 && isConsulKind(labels[n-1]):
		return name, labels
	case n >= 2 && isConsulKind(labels[n-2]):
		return consulName{datacenter: labels[n-1]}, labels[:n-1]
	case n >= 3:
		return consulName{namespace: labels[n-2], datacenter: labels[n-1]}, labels[:n-2]
	default:
		return name, nil
	}
}

// rawLabels returns the lowercase labels of a name without the escapes of zone files, because Consul allows any byte in a name or a tag.
func rawLabels(name string) (labels []string) {
	var packed [256]byte
	n, err := wire.PackDomainName(name, packed[:], 0, nil, false)
	if err != nil {
		return nil
	}
	for b := packed[:n]; len(b) > 0 && b[0] > 0; b = b[1+b[0]:] {
		labels = append(labels, strings.ToLower(string(b[1:1+b[0]])))
	}
	return labels
}
