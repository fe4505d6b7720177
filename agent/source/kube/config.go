// Package kube imports a Kubernetes cluster's services into the mesh through one bridge host.
//
// The endpoints of each service that opts in become external destinations of this host, so intentions
// control access to them. Their pods do not need a sidecar.
package kube

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/kube"
)

// Config is the catalog "kubernetes" block in agent.hcl.
type Config struct {
	kube.Connection
	// Watch lists the Kubernetes namespaces to read, or just "*" for all.
	Watch []string `json:"watch"`
	// Namespaces maps Kubernetes namespaces to mesh namespaces, where their names differ.
	Namespaces map[string]string `json:"namespaces,omitempty"`
	// IPFamily is the family to use for a dual-stack service: IPv4 or IPv6. The default is the service's first family.
	IPFamily string `json:"ip_family,omitempty"`
	// CheckInterval is how often this host connects to each instance; 5 s when zero.
	CheckInterval catalog.Duration `json:"check_interval,omitzero"`
}

// connects returns this host's own check of an instance. The kubelet's probes don't show whether this host can
// reach a pod, and while the API server is down, nothing else detects that a pod is gone.
func (c Config) connects(address string) catalog.Check {
	return catalog.Check{Name: "connects", TCP: address, Interval: cmp.Or(c.CheckInterval, catalog.Duration(5*time.Second)), FailuresBeforeCritical: 2}
}

// Validate reports every problem as catalog.FieldErrors.
func (c Config) Validate() error {
	var p catalog.Problems
	for _, e := range catalog.FieldErrors(c.Connection.Validate()) {
		p.Add(e.Field, "%s", e.Problem)
	}
	if len(c.Watch) == 0 {
		p.Add("watch", `missing: list the Kubernetes namespaces to watch, or use ["*"] for all`)
	}
	for i, name := range c.Watch {
		switch at := fmt.Sprintf("watch[%d]", i); {
		case name == "*" && len(c.Watch) > 1:
			p.Add(at, `"*" matches all namespaces and must be the only entry`)
		case slices.Contains(c.Watch[:i], name):
			p.Add(at, "%q is listed twice: remove one", name)
		case name != "*":
			p.Under(at, catalog.CheckLabel(name))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(c.Namespaces)) {
		p.Under("namespaces."+name, catalog.CheckLabel(c.Namespaces[name]))
	}
	if !slices.Contains([]string{"", "ipv4", "ipv6"}, strings.ToLower(c.IPFamily)) {
		p.Add("ip_family", "invalid value %q: must be IPv4 or IPv6", c.IPFamily)
	}
	for _, e := range catalog.FieldErrors(c.connects("192.0.2.1:80").Validate()) {
		p.Add("check_interval", "%s", e.Problem)
	}
	return p.Err()
}
