package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/common/expfmt"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/telemetry/scrape"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// metricsOff is the Metrics.Address that serves no metrics.
	metricsOff = "off"
	// metricsRetry is the wait before the agent tries a taken address again.
	metricsRetry = time.Second
	// scrapeTimeout bounds a scrape of the proxy, relayTimeout one of another host,
	// which may itself wait for its proxy. Prometheus waits ten seconds by default.
	scrapeTimeout = 3 * time.Second
	relayTimeout  = 8 * time.Second
	// appTimeout bounds a scrape of the applications.
	appTimeout          = 5 * time.Second
	scrapeTimeoutHeader = "X-Prometheus-Scrape-Timeout-Seconds"
)

// serveMetrics serves the metrics of the whole host, the agent's and the proxy's, until
// ctx ends: on loopback to every program, at other addresses to the nodes of the mesh.
func (h *host) serveMetrics(ctx context.Context) error {
	address := h.cfg.Metrics.Address
	if address == metricsOff {
		return nil
	}
	at, err := netip.ParseAddrPort(address)
	if err != nil {
		return fmt.Errorf("metrics.address %q: %w", address, err) // not after Validate
	}
	local := http.NewServeMux()
	local.Handle("GET /metrics", h.metrics)
	local.HandleFunc("GET /metrics/node", h.relayMetrics)
	if at.Addr().IsLoopback() {
		return h.listenMetrics(ctx, address, local, nil)
	}
	remote := http.NewServeMux()
	remote.Handle("GET /metrics", h.metrics)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		return h.listenMetrics(ctx, net.JoinHostPort("127.0.0.1", strconv.Itoa(int(at.Port()))), local, nil)
	})
	g.Go(func() error {
		return h.listenMetrics(ctx, address, remote, ca.ServerConfig(ca.ServerOptions{
			Leaf:   func(string) (*tls.Certificate, error) { return h.identity.NodeCertificate() },
			Bundle: h.identity.Roots, ALPN: []string{"http/1.1"},
			Accept: func(id spiffe.ID) error { return ca.ExpectKind(h.identity.TrustDomain(), spiffe.KindNode)(id) },
		}))
	})
	return g.Wait()
}

// listenMetrics serves at one address until ctx ends. If the address is taken, it tries
// again.
func (h *host) listenMetrics(ctx context.Context, address string, handler http.Handler, secure *tls.Config) error {
	srv := &http.Server{
		Handler: handler, TLSConfig: secure, ReadHeaderTimeout: 5 * time.Second, WriteTimeout: 30 * time.Second, IdleTimeout: time.Minute,
		MaxHeaderBytes: 8 << 10, ErrorLog: slog.NewLogLogger(h.log.Handler(), slog.LevelDebug),
	}
	stop := context.AfterFunc(ctx, func() { _ = srv.Close() })
	defer stop()
	for warned := false; ; {
		var lc net.ListenConfig
		l, err := lc.Listen(ctx, "tcp", address)
		switch {
		case err != nil:
		case secure != nil:
			err = srv.ServeTLS(l, "", "")
		default:
			err = srv.Serve(l)
		}
		if ctx.Err() != nil || errors.Is(err, http.ErrServerClosed) {
			return nil
		}
		if !warned {
			h.log.ErrorContext(ctx, "metrics can't be served now; see metrics.address", slog.Any("error", err))
			warned = true
		}
		select {
		case <-time.After(metricsRetry):
		case <-ctx.Done():
			return nil
		}
	}
}

// hostMetrics answers /metrics: with the agent's own metrics, whose names all begin with
// mesh_agent_, those of the proxy, and those of the applications.
type hostMetrics struct {
	h        *host
	registry *prometheus.Registry
	client   *http.Client
	turns    chan struct{} // answers are big; two at a time let a pair of Prometheus servers not wait for each other
}

func (h *host) newMetrics() (*hostMetrics, error) {
	registry := prometheus.NewRegistry()
	own := prometheus.WrapRegistererWithPrefix("mesh_agent_", registry)
	err := errors.Join(registry.Register(hostCollector{h}), own.Register(collectors.NewGoCollector()),
		own.Register(collectors.NewProcessCollector(collectors.ProcessCollectorOpts{})))
	if err != nil {
		return nil, fmt.Errorf("register metrics: %w", err)
	}
	client := metricsClient(scrapeTimeout, &http.Transport{Proxy: nil, MaxIdleConns: 1})
	return &hostMetrics{h: h, registry: registry, client: client, turns: make(chan struct{}, 2)}, nil
}

// ServeHTTP implements http.Handler.
func (m *hostMetrics) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	m.serve(w, r, m.h.scrapeTargets())
}

// serveMesh leaves out the applications, whose data doesn't belong into a support bundle.
func (m *hostMetrics) serveMesh(w http.ResponseWriter, r *http.Request) { m.serve(w, r, nil) }

func (m *hostMetrics) serve(w http.ResponseWriter, r *http.Request, targets []scrape.Target) {
	if r.UserAgent() == scrape.UserAgent {
		http.Error(w, "this is the agent, not an application", http.StatusLoopDetected)
		return
	}
	select {
	case m.turns <- struct{}{}:
		defer func() { <-m.turns }()
	case <-r.Context().Done():
		return
	}
	format, url := scrape.Text, "http://"+m.h.cfg.Proxy.Metrics+"/metrics"
	if m.h.exporter != nil && scrape.IsOpenMetrics(r.Header.Get("Accept")) { // only exemplars need it
		format, url = scrape.OpenMetrics, url+"?exemplars"
	}
	limited, cancel := context.WithTimeout(r.Context(), appPatience(r))
	defer cancel()
	apps := make(chan []scrape.Result, 1)
	go func() { apps <- scrape.Fetch(limited, targets) }()

	var all scrape.Exposition
	answer := prometheus.NewRegistry()
	own := promauto.With(answer)
	up := own.NewGauge(prometheus.GaugeOpts{Name: "mesh_agent_proxy_scrape_success", Help: "1 if the metrics of mesh-proxy are part of this answer."})
	text, _, err := fetch(r.Context(), m.client, url, http.Header{"Accept": {format}})
	if err == nil {
		err = all.Add(text, nil)
	}
	if err == nil {
		up.Set(1)
	} else {
		m.h.log.DebugContext(r.Context(), "the proxy's metrics can't be had", slog.Any("error", err))
	}
	m.h.addApplications(r.Context(), &all, own, <-apps)
	m.h.addExport(own)
	if err := addGathered(&all, prometheus.Gatherers{m.registry, answer}); err != nil {
		http.Error(w, "the agent's metrics: "+err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", format)
	_ = all.Write(w, format == scrape.OpenMetrics) // fails only if the client is gone
}

// appPatience returns how long applications may take: half as long as Prometheus waits.
func appPatience(r *http.Request) time.Duration {
	if waits, err := time.ParseDuration(r.Header.Get(scrapeTimeoutHeader) + "s"); err == nil && waits > 0 {
		return min(waits/2, appTimeout)
	}
	return appTimeout
}

func addGathered(all *scrape.Exposition, from prometheus.Gatherer) error {
	families, err := from.Gather()
	var text strings.Builder
	for _, f := range families {
		_, failed := expfmt.MetricFamilyToText(&text, f)
		err = cmp.Or(err, failed)
	}
	return cmp.Or(err, all.Add(text.String(), nil))
}

// metricsClient follows no redirect. The agent passes protected ports, and those who answer it, such as
// another node, must not choose where it goes.
func metricsClient(timeout time.Duration, transport http.RoundTripper) *http.Client {
	return &http.Client{Timeout: timeout, Transport: transport, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
}

// fetch gets the metrics of a proxy or an agent, and their format.
func fetch(ctx context.Context, client *http.Client, url string, header http.Header) (text, format string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", "", err
	}
	req.Header = header
	res, err := client.Do(req)
	if err != nil {
		return "", "", err
	}
	defer func() { _ = res.Body.Close() }()
	var body strings.Builder
	_, err = io.Copy(&body, io.LimitReader(res.Body, scrape.MaxSize+1))
	switch kind := res.Header.Get("Content-Type"); {
	case err != nil:
		return "", "", err
	case res.StatusCode != http.StatusOK:
		return "", "", fmt.Errorf("%s answers %s", url, res.Status)
	case body.Len() > scrape.MaxSize:
		return "", "", fmt.Errorf("%s answers with more than %d bytes", url, scrape.MaxSize)
	case scrape.IsOpenMetrics(kind):
		return body.String(), scrape.OpenMetrics, nil
	case strings.HasPrefix(kind, "text/plain; version=0.0.4"):
		return body.String(), scrape.Text, nil
	default:
		return "", "", fmt.Errorf("%s answers with %q, no metrics", url, kind)
	}
}

// relayMetrics fetches the metrics of another host for a Prometheus on this one, which
// has no certificate of the mesh: ?node=NAME&target=HOST:PORT. The other host must prove
// to be that node.
func (h *host) relayMetrics(w http.ResponseWriter, r *http.Request) {
	node, target := r.FormValue("node"), r.FormValue("target")
	if node == h.cfg.NodeName {
		h.metrics.ServeHTTP(w, r)
		return
	}
	if _, _, err := net.SplitHostPort(target); err != nil || catalog.CheckLabel(node) != nil {
		http.Error(w, "write ?node=NAME&target=HOST:PORT", http.StatusBadRequest)
		return
	}
	if h.identity.TrustDomain() == "" {
		http.Error(w, "this host has not joined yet", http.StatusServiceUnavailable)
		return
	}
	transport := &http.Transport{DisableKeepAlives: true, TLSClientConfig: ca.ClientConfig(ca.ClientOptions{
		Leaf: h.identity.NodeCertificate, Bundle: h.identity.Roots, ALPN: []string{"http/1.1"},
		Accept: ca.Expect(spiffe.Node(h.identity.TrustDomain(), node)),
	})}
	header := http.Header{"Accept": r.Header["Accept"], "User-Agent": r.Header["User-Agent"], scrapeTimeoutHeader: r.Header[scrapeTimeoutHeader]}
	body, format, err := fetch(r.Context(), metricsClient(relayTimeout, transport), "https://"+target+"/metrics", header)
	if err != nil {
		h.log.DebugContext(r.Context(), "metrics of another host can't be had", slog.String("node", node), slog.Any("error", err))
		http.Error(w, "metrics of node "+node+": "+err.Error(), http.StatusBadGateway)
		return
	}
	w.Header().Set("Content-Type", format)
	w.Header().Set("X-Content-Type-Options", "nosniff")
	_, _ = io.WriteString(w, body) // fails only if the client is gone
}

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
	h.collectCapture(out)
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
	h.mu.Lock()
	for _, p := range h.problems {
		codes[p.Code]++
	}
	h.mu.Unlock()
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
