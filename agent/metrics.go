package agent

import (
	"cmp"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
)

// hostCollector has the state of a host at the moment of a scrape. It declares no series
// in advance, because they depend on the services of the host.
type hostCollector struct{ h *host }

// Describe implements prometheus.Collector.
func (hostCollector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c hostCollector) Collect(out chan<- prometheus.Metric) {
	h := c.h
	gauge := func(name, help string, value float64, labels ...string) {
		names, values := make([]string, 0, len(labels)/2), make([]string, 0, len(labels)/2)
		for i := 0; i+1 < len(labels); i += 2 {
			names, values = append(names, labels[i]), append(values, labels[i+1])
		}
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc("mesh_agent_"+name, help, names, nil), prometheus.GaugeValue, value, values...)
	}
	truth := func(b bool) float64 {
		if b {
			return 1
		}
		return 0
	}
	gauge("info", "This host's agent; always 1.", 1, "node", h.cfg.NodeName, "version", cmp.Or(h.cfg.Version, "devel"))
	gauge("joined", "1 once the host has an identity.", truth(h.identity.TrustDomain() != ""))
	collectCapture(out, h.capture.Status())
	server := h.view.Status()
	gauge("connected", "1 while connected to a server.", truth(server.Server != ""))
	if age, ok := h.view.Age(); ok {
		gauge("policy_age_seconds", "Time since a server confirmed that this host has the newest policy.", age.Seconds())
	}
	synced := h.syncer.Status()
	gauge("registration_current", "1 if a server has what this host registered last.", truth(synced.Current))
	gauge("registration_refusals", "Instances of this host that the servers refuse.", float64(len(synced.Refusals)))
	for _, leaf := range h.identity.Leaves().Status() {
		if !leaf.NotAfter.IsZero() {
			gauge("certificate_expiry_timestamp_seconds", "When a certificate of this host ends.", float64(leaf.NotAfter.Unix()), "identity", leaf.ID.String())
		}
		gauge("certificate_alarm", "1 if a certificate is missing, or its renewal has failed for long.", truth(leaf.Alarm), "identity", leaf.ID.String())
	}
	proxies := h.feed.Status()
	for _, p := range proxies {
		if p.State == feed.Draining {
			gauge("proxy_draining_connections", "Connections that a proxy process which was replaced, or stops, still has.", float64(p.Open), "proxy", p.Proxy, "session", p.Session)
			if !p.Until.IsZero() {
				gauge("proxy_draining_end_timestamp_seconds", "When it cuts them.", float64(p.Until.UnixMilli())/1000, "proxy", p.Proxy, "session", p.Session)
			}
		}
		gauge("proxy_plan_refused", "1 if a proxy did not take its newest plan.", truth(p.Refused != ""), "proxy", p.Proxy, "session", p.Session)
	}
	gauge("proxies", "Proxies that are fed.", float64(len(proxies)))
	codes := map[catalog.ProblemCode]int{}
	planned := h.proxy.State()
	for _, p := range h.problems.Reported() {
		codes[p.Code]++
	}
	gauge("plan_refused", "1 if the newest plan is unusable, and the one before stays in force.", truth(planned.Refused != ""))
	gauge("plan_problems", "What was left out of the plan.", float64(len(planned.Problems)))
	for code, n := range codes {
		gauge("problems", "What the servers are told to be broken on this host.", float64(n), "code", string(code))
	}
	waiting := 0
	for _, l := range h.proxy.Listeners() {
		if l.Waiting != "" {
			waiting++
		}
	}
	gauge("listeners_waiting", "Listening sockets that can't be opened.", float64(waiting))
	broken := 0
	files, folder := h.registry.Files()
	for _, f := range files {
		if len(f.Problems) > 0 {
			broken++
		}
	}
	gauge("definition_errors", "Files of services.d whose newest version does not run.", float64(broken)+truth(folder != ""))
	for _, service := range h.services.Snapshot().Services {
		d := service.Definition.WithDefaults()
		gauge("instance_health", "1 for the health that an instance has.", 1, "service", d.Ref().String(), "instance", d.ID, "health", string(h.health(service).Health))
		for _, s := range h.checkStates(service) {
			gauge("check_passing", "1 while a check passes.", truth(s.Health == catalog.HealthPassing),
				"service", d.Ref().String(), "instance", d.ID, "check", s.Name)
		}
	}
}

func collectCapture(out chan<- prometheus.Metric, s capture.Status) {
	if s.Mode == capture.Off {
		return
	}
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc("mesh_agent_capture_callers", "Users and containers that are captured.", []string{"mode"}, nil),
		prometheus.GaugeValue, float64(len(s.Callers)), string(s.Mode))
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc("mesh_agent_capture_repairs_total", "Changes of the table by other programs.", nil, nil),
		prometheus.CounterValue, float64(s.Repairs))
}
