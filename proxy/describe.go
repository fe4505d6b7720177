package proxy

import (
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Describe returns the name of a cluster or a listener in the terms that users know, such as "upstream old:mariadb of orders". Use it in
// every message, because the names are internal keys. It returns any other text unchanged.
//
// The result has no arrow, because an arrow separates a problem's cause from its fix.
func Describe(name string) string {
	if upstream, ok := parseCluster(name); ok {
		return "upstream " + upstream.destination + " of " + upstream.source + upstream.parenthetical()
	}

	if listener, ok := describeListener(name); ok {
		return listener
	}

	return name
}

// DescribeCluster is a shorter form of Describe for log attributes, such as "orders → old:mariadb".
func DescribeCluster(name string) string {
	if upstream, ok := parseCluster(name); ok {
		return upstream.source + " → " + upstream.destination + upstream.parenthetical()
	}

	return name
}

// Slug is like Describe, but returns one word for use in an alert's ID, such as "orders/to/old:mariadb". It changes only a cluster's name.
func Slug(name string) string {
	upstream, ok := parseCluster(name)
	if !ok {
		return name
	}

	path := strings.Join(append([]string{upstream.source, "to", upstream.destination}, upstream.details...), "/")

	return strings.ReplaceAll(path, " ", "/")
}

// upstreamName holds the parts of a cluster's name, as users write them.
type upstreamName struct {
	source, destination string
	details             []string // such as "port admin"
}

func (u upstreamName) parenthetical() string {
	if len(u.details) == 0 {
		return ""
	}

	return " (" + strings.Join(u.details, ", ") + ")"
}

// parseCluster parses SOURCE>DESTINATION:PORT[#SELECTION][@PEER or @INSTANCE][>PEER].
func parseCluster(name string) (upstreamName, bool) {
	from, rest, _ := strings.Cut(name, ">")
	to, rest, hasPort := strings.Cut(rest, ":")

	source, sourceErr := catalog.ParseName(from)
	destination, destinationErr := catalog.ParseName(to)
	if !hasPort || sourceErr != nil || destinationErr != nil {
		return upstreamName{}, false
	}

	rest, peer, _ := strings.Cut(rest, ">")
	rest, place, _ := strings.Cut(rest, "@")
	port, selection, _ := strings.Cut(rest, "#")

	var details []string
	if port != "" && port != catalog.DefaultPort {
		details = append(details, "port "+port)
	}

	if instance, ok := strings.CutPrefix(selection, "instance/"); ok {
		details = append(details, "instance "+instance)
	} else if selection != "" && !strings.HasPrefix(selection, "via/") {
		details = append(details, "subset "+selection)
	}

	if catalog.CheckPeer(place) == nil {
		peer = place
	} else if place != "" {
		details = append(details, "at "+place)
	}

	return upstreamName{source: source.Short(), destination: catalog.WithPeer(peer, destination.Short()), details: details}, true
}

// describeListener parses KIND/NAMESPACE/SERVICE/REST. For an upstream, REST starts with the destination.
func describeListener(name string) (string, bool) {
	kind, rest, _ := strings.Cut(name, "/")

	owner, rest, ok := cutService(rest)
	if !ok {
		return "", false
	}

	switch kind {
	case "upstream":
		destination, address, ok := cutService(rest)
		return "upstream " + destination + " of " + owner + " on " + describeAddress(address), ok
	case "gateway":
		return "gateway " + owner + " on " + describeAddress(rest), true
	case "forward":
		return "the forward proxy of " + owner + " on " + describeAddress(rest), true
	case "captured":
		return "traffic capture for " + owner, true
	case "relay":
		return "mesh gateway " + owner, true
	default:
		return "", false
	}
}

// cutService returns the short form of the [PEER:]NAMESPACE/SERVICE that a path starts with, and the rest of the path.
func cutService(path string) (service, rest string, ok bool) {
	parts := strings.SplitN(path, "/", 3)
	if len(parts) < 3 {
		return "", "", false
	}

	peer, local := catalog.CutPeer(parts[0] + "/" + parts[1])
	name, err := catalog.ParseName(local)

	return catalog.WithPeer(peer, name.Short()), parts[2], err == nil
}

// describeAddress formats the end of a listener's name: a port or an address, and optionally "@" and a network namespace.
func describeAddress(address string) string {
	if strings.HasPrefix(address, "unix:") {
		return address
	}

	address, _, _ = strings.Cut(address, "@")
	if strings.Contains(address, ":") {
		return address
	}

	return "port " + address
}
