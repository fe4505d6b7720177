package catalog

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// A Namespace is a scope for service names. Namespaces must be created explicitly: a name in a namespace that
// does not exist is rejected.
type Namespace struct {
	Name string `json:"name"`
	// Observe, if set, temporarily puts the namespace in observe mode.
	Observe *Observation `json:"observe,omitempty"`
	// Quota, if set, overrides the default limits. Only operators can change it.
	Quota *Quota `json:"quota,omitempty"`
}

// An Observation puts a namespace in observe mode for a limited time. Calls from services in this mesh that
// no intention covers are allowed and counted instead of denied.
type Observation struct {
	// Until is when observe mode ends. Each proxy compares it with its own clock.
	Until time.Time `json:"until"`
	// Reason is a free-form note, such as a ticket number.
	Reason string `json:"reason,omitempty"`
}

// Validate reports every problem with the spec; see FieldErrors.
func (n Namespace) Validate() error {
	var p Problems
	p.label("name", n.Name)
	if o := n.Observe; o != nil {
		if o.Until.Unix() <= 0 {
			p.Add("observe.until", "missing: specify when observe mode ends, such as \"2030-01-31T18:00:00Z\"")
		}
		p.description("observe.reason", o.Reason)
	}
	n.Quota.validate(&p)
	return p.Err()
}

// A Node is the catalog record of a host or container that runs an agent. It specifies which services the
// host is allowed to run. The zero value allows none.
type Node struct {
	Name string `json:"name"`
	// Services are patterns for the services that this node can register, receive traffic for and obtain
	// certificates for: "web" (in the default namespace), "ns/web", "ns/*" or "*". An empty list allows none.
	Services []string `json:"services,omitempty"`
	// Labels are operator-defined metadata, for selection and display.
	Labels map[string]string `json:"labels,omitempty"`
	// Addresses are IP addresses that belong to this node. Hosts with traffic capture route connections to its
	// instances' ports on these addresses through the mesh. Addresses that a node reports itself never have
	// that effect.
	Addresses []string `json:"addresses,omitempty"`
}

// MayRun reports whether a pattern of the node covers the service. A malformed
// pattern covers nothing.
func (n Node) MayRun(service Name) bool {
	return slices.ContainsFunc(n.Services, func(pattern string) bool { return Covers(pattern, service) })
}

// Covers reports whether a node's pattern covers the service. A malformed
// pattern covers nothing, and nothing covers a malformed service.
func Covers(pattern string, service Name) bool {
	if CheckPattern(pattern) != nil || CheckLabel(service.Namespace) != nil || CheckLabel(service.Name) != nil {
		return false
	}
	if pattern == "*" {
		return true
	}
	ns, name, ok := strings.Cut(pattern, "/")
	if !ok {
		ns, name = DefaultNamespace, pattern
	}
	return ns == service.Namespace && (name == "*" || name == service.Name)
}

// CheckPattern returns an error if s is not a service pattern: "web", "ns/web", "ns/*" or "*".
func CheckPattern(s string) error {
	if s == "*" {
		return nil
	}
	if ns, name, ok := strings.Cut(s, "/"); ok && name == "*" {
		if err := CheckLabel(ns); err != nil {
			return fmt.Errorf("%q: namespace: %w; use \"ns/*\", or \"*\" for all services", s, err)
		}
		return nil
	}
	if _, err := ParseName(s); err != nil {
		return fmt.Errorf("%w; expected \"service\", \"ns/service\", \"ns/*\" or \"*\"", err)
	}
	return nil
}

// Validate reports every problem with the spec; see FieldErrors.
func (n Node) Validate() error {
	var p Problems
	p.label("name", n.Name)
	for i, s := range n.Services {
		at := fmt.Sprintf("services[%d]", i)
		if err := CheckPattern(s); err != nil {
			p.Add(at, "%v", err)
		} else if slices.Contains(n.Services[:i], s) {
			p.Add(at, "%q is listed twice: remove one", s)
		}
	}
	p.meta("labels", n.Labels)
	n.validateAddresses(&p)
	return p.Err()
}

// A Lease records which server and stream a node's agent is connected to. It is stored separately from the
// node, and written only when the node connects, moves to another server or becomes unreachable.
type Lease struct {
	// Server and Session identify the stream. Epoch increases with each new stream.
	Server  string `json:"server"`
	Session string `json:"session"`
	Epoch   uint64 `json:"epoch"`
	// Lost means that the lease has expired. The node is stale, and its instances are used only as a last
	// resort.
	Lost  bool      `json:"lost,omitzero"`
	Since time.Time `json:"since"`
	// Goodbye means that the agent announced that it was stopping. Its silence is then expected, so it doesn't count toward a quarantine.
	Goodbye bool `json:"goodbye,omitzero"`
	// Quarantined, if not zero, is when the lease expired together with too many others. The node is not considered stale yet.
	Quarantined time.Time `json:"quarantined,omitzero"`
	// Before is the disconnected session that this one replaced, as happens when an agent restarts. It is empty
	// if that session had already gone silent.
	Before string `json:"before,omitempty"`
	// Rivals are other hosts that presented this node's identity and were rejected.
	Rivals []Rival `json:"rivals,omitempty"`
}

// A Rival is an agent that tried to acquire a node's lease while another live agent held it.
type Rival struct {
	Session string `json:"session"`
	// Address is where it connected from.
	Address string `json:"address"`
	// Seen is the time of its last attempt, accurate to about a minute.
	Seen time.Time `json:"seen"`
}

// A NodeStatus is the state of a node, as reported by its agent.
type NodeStatus struct {
	Address string `json:"address"`
	Version string `json:"version"`
	// FeatureLevel is the agent's catalog.FeatureLevel.
	FeatureLevel int       `json:"feature_level"`
	Joined       time.Time `json:"joined"`
	// Problems are the problems on the host, most severe first.
	Problems []Problem `json:"problems,omitempty"`
	// Proxy is ProgramEnvoy, or empty for mesh-proxy.
	Proxy string `json:"proxy,omitempty"`
	// Datacenter is the name that the host's Consul API reports, or empty if the host doesn't serve that API.
	Datacenter string `json:"datacenter,omitempty"`
	// OldProxies are the proxy processes that outlived a restart or an upgrade.
	OldProxies []OldProxy `json:"old_proxies,omitempty"`
	// ShutDown is when the host announced an orderly shutdown. It is zero for any other host, and is cleared when the agent returns.
	ShutDown time.Time `json:"shut_down,omitzero"`
}

// ProgramEnvoy means that a host uses Envoy as its proxy.
const ProgramEnvoy = "envoy"

// Limits on free-form metadata. They match Consul's, so that imported metadata fits.
const (
	maxMetaPairs = 64
	maxMetaKey   = 128
	maxMetaValue = 512
)

// meta validates the metadata map at path.
func (p *Problems) meta(path string, m map[string]string) {
	p.atMost(maxMetaPairs, path, len(m), "pairs")
	for _, k := range slices.Sorted(maps.Keys(m)) {
		at := path + "." + k
		switch {
		case k == "" || len(k) > maxMetaKey || strings.Trim(k, metaKeyBytes) != "":
			p.Add(path, "invalid key %q: use 1 to %d characters from A-Z, a-z, 0-9, \"-\", \"_\" and \".\"", k, maxMetaKey)
		case len(m[k]) > maxMetaValue:
			p.Add(at, "has %d bytes, but at most %d are allowed", len(m[k]), maxMetaValue)
		case !printable(m[k]):
			p.Add(at, "control characters and invalid UTF-8 are not allowed: remove them")
		}
	}
}

const metaKeyBytes = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_."
