package catalog

import (
	"cmp"
	"net/url"
	"strings"
)

// AppMetrics says where an application serves metrics for Prometheus. The agent offers
// them on the endpoint of its host.
type AppMetrics struct {
	// Path may have a query; "/metrics" when empty.
	Path string `json:"path,omitempty"`
	// Port is on the application's address; its default port when 0.
	Port uint16 `json:"port,omitzero"`
}

// metrics returns a copy of Metrics with its defaults, nil if there are none.
func (d Definition) metrics() *AppMetrics {
	if d.Metrics == nil {
		return nil
	}
	m := AppMetrics{Path: cmp.Or(d.Metrics.Path, "/metrics"), Port: d.Metrics.Port}
	ports := d.allPorts()
	for _, p := range ports {
		if m.Port == 0 && (p.Default || len(ports) == 1) {
			m.Port = p.Port
		}
	}
	return &m
}

func (d Definition) validateMetrics(p *Problems) {
	m := d.metrics()
	if m == nil {
		return
	}
	if d.External != "" {
		p.Add("metrics", "is for an application on this host, and this one is external: let Prometheus scrape it itself")
	}
	if _, err := url.ParseRequestURI(m.Path); err != nil || m.Path[0] != '/' || strings.ContainsAny(m.Path, " #") {
		p.Add("metrics.path", "%q: write only the path, such as /metrics", m.Path)
	}
	if m.Port == 0 {
		p.Add("metrics.port", "missing: the service has no default port, so write the one that serves the metrics")
	}
	for _, u := range d.Upstreams {
		if m.Port != 0 && u.LocalPort == m.Port && cmp.Or(u.LocalAddress, DefaultAddress) == cmp.Or(d.Address, DefaultAddress) {
			p.Add("metrics.port", "%d leads to the upstream %s: write a port of the application itself", m.Port, u.Service)
		}
	}
}
