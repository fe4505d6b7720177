package telemetry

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
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/common/expfmt"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/telemetry/scrape"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// metricsRetry is the delay before retrying an address that is in use.
	metricsRetry = time.Second
	// scrapeTimeout bounds a scrape of the proxy. relayTimeout bounds a scrape of another host, which may itself wait for its
	// proxy. Prometheus waits ten seconds by default.
	scrapeTimeout = 3 * time.Second
	relayTimeout  = 8 * time.Second
	// appTimeout bounds a scrape of the applications.
	appTimeout          = 5 * time.Second
	scrapeTimeoutHeader = "X-Prometheus-Scrape-Timeout-Seconds"
)

// serveMetrics serves the agent's and the proxy's metrics until ctx is done. Any process may read them on loopback; other
// addresses accept only mesh nodes.
func (svc *Service) serveMetrics(ctx context.Context) error {
	address := svc.cfg.Address
	if address == "" {
		return nil
	}
	at, err := netip.ParseAddrPort(address)
	if err != nil {
		return fmt.Errorf("metrics.address %q: %w", address, err) // unreachable after Validate
	}
	local := http.NewServeMux()
	local.HandleFunc("GET /metrics", svc.serveAll)
	local.HandleFunc("GET /metrics/node", svc.relayMetrics)
	if at.Addr().IsLoopback() {
		return svc.listenMetrics(ctx, address, local, nil)
	}
	remote := http.NewServeMux()
	remote.HandleFunc("GET /metrics", svc.serveAll)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		return svc.listenMetrics(ctx, net.JoinHostPort("127.0.0.1", strconv.Itoa(int(at.Port()))), local, nil)
	})
	g.Go(func() error {
		return svc.listenMetrics(ctx, address, remote, ca.ServerConfig(ca.ServerOptions{
			Leaf:   func(string) (*tls.Certificate, error) { return svc.cfg.Identity.NodeCertificate() },
			Bundle: svc.cfg.Identity.Roots, ALPN: []string{"http/1.1"},
			Accept: func(id spiffe.ID) error { return ca.ExpectKind(svc.cfg.Identity.TrustDomain(), spiffe.KindNode)(id) },
		}))
	})
	return g.Wait()
}

// listenMetrics serves on one address until ctx is done, retrying if the address is in use.
func (svc *Service) listenMetrics(ctx context.Context, address string, handler http.Handler, secure *tls.Config) error {
	srv := &http.Server{
		Handler: handler, TLSConfig: secure, ReadHeaderTimeout: 5 * time.Second, WriteTimeout: 30 * time.Second, IdleTimeout: time.Minute,
		MaxHeaderBytes: 8 << 10, ErrorLog: slog.NewLogLogger(svc.cfg.Log.Handler(), slog.LevelDebug),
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
			svc.cfg.Log.ErrorContext(ctx, "cannot serve metrics; check metrics.address", slog.Any("error", err))
			warned = true
		}
		if !retry.Sleep(ctx, metricsRetry) {
			return nil
		}
	}
}

// serveAll responds with the metrics of the agent, whose names all start with mesh_agent_, the proxy and the applications.
func (svc *Service) serveAll(w http.ResponseWriter, r *http.Request) {
	svc.serve(w, r, svc.scrapeTargets())
}

// ServeMeshMetrics responds with only the agent's and the proxy's metrics, because application data doesn't belong in a support bundle.
func (svc *Service) ServeMeshMetrics(w http.ResponseWriter, r *http.Request) { svc.serve(w, r, nil) }

func (svc *Service) serve(w http.ResponseWriter, r *http.Request, targets []scrape.Target) {
	if r.UserAgent() == scrape.UserAgent {
		http.Error(w, "scrape loop detected: this is the agent's own metrics endpoint", http.StatusLoopDetected)
		return
	}
	select {
	case svc.turns <- struct{}{}:
		defer func() { <-svc.turns }()
	case <-r.Context().Done():
		return
	}
	format, url := scrape.Text, "http://"+svc.cfg.ProxyMetrics+"/metrics"
	if svc.exporter != nil && scrape.IsOpenMetrics(r.Header.Get("Accept")) { // only exemplars need it
		format, url = scrape.OpenMetrics, url+"?exemplars"
	}
	limited, cancel := context.WithTimeout(r.Context(), appScrapeTimeout(r))
	defer cancel()
	apps := make(chan []scrape.Result, 1)
	go func() { apps <- scrape.Fetch(limited, targets) }()

	var all scrape.Exposition
	answer := prometheus.NewRegistry()
	own := promauto.With(answer)
	up := own.NewGauge(prometheus.GaugeOpts{Name: "mesh_agent_proxy_scrape_success", Help: "1 if mesh-proxy's metrics are included in this scrape."})
	text, _, err := fetch(r.Context(), svc.client, url, http.Header{"Accept": {format}})
	if err == nil {
		err = all.Add(text, nil)
	}
	if err == nil {
		up.Set(1)
	} else {
		svc.cfg.Log.DebugContext(r.Context(), "cannot scrape the proxy's metrics", slog.Any("error", err))
	}
	svc.addApplications(r.Context(), &all, own, <-apps)
	svc.addExport(own)
	if err := addGathered(&all, prometheus.Gatherers{svc.registry, answer}); err != nil {
		http.Error(w, "gather agent metrics: "+err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", format)
	_ = all.Write(w, format == scrape.OpenMetrics) // fails only if the client is gone
}

// appScrapeTimeout returns the timeout for scraping applications: half of Prometheus's timeout, up to appTimeout.
func appScrapeTimeout(r *http.Request) time.Duration {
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

// metricsClient returns a client that doesn't follow redirects. The agent can reach protected ports, so a responder, such as
// another node, must not be able to choose where it connects.
func metricsClient(timeout time.Duration, transport http.RoundTripper) *http.Client {
	return &http.Client{Timeout: timeout, Transport: transport, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
}

// fetch scrapes a proxy or an agent, and returns the metrics and their content type.
func fetch(ctx context.Context, client *http.Client, url string, header http.Header) (text, format string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil) // #nosec G704 -- a relay target must prove a node identity by mutual TLS first
	if err != nil {
		return "", "", err
	}
	req.Header = header
	res, err := client.Do(req) // #nosec G704 -- as above
	if err != nil {
		return "", "", err
	}
	defer func() { _ = res.Body.Close() }()
	body, err := httpfetch.ReadBody(res, scrape.MaxSize)
	switch kind := res.Header.Get("Content-Type"); {
	case err != nil:
		return "", "", fmt.Errorf("%s: %w", url, err)
	case res.StatusCode != http.StatusOK:
		return "", "", fmt.Errorf("%s returned %s", url, res.Status)
	case scrape.IsOpenMetrics(kind):
		return string(body), scrape.OpenMetrics, nil
	case strings.HasPrefix(kind, "text/plain; version=0.0.4"):
		return string(body), scrape.Text, nil
	default:
		return "", "", fmt.Errorf("%s returned content type %q instead of metrics", url, kind)
	}
}

// relayMetrics fetches another host's metrics (?node=NAME&target=HOST:PORT) for a local Prometheus server, which has no mesh
// certificate. The other host must authenticate as that node.
func (svc *Service) relayMetrics(w http.ResponseWriter, r *http.Request) {
	node, target := r.FormValue("node"), r.FormValue("target")
	if node == svc.cfg.Node {
		svc.serveAll(w, r)
		return
	}
	if _, _, err := net.SplitHostPort(target); err != nil || catalog.CheckLabel(node) != nil {
		http.Error(w, "specify ?node=NAME&target=HOST:PORT", http.StatusBadRequest)
		return
	}
	if svc.cfg.Identity.TrustDomain() == "" {
		http.Error(w, "this host has not joined a mesh yet", http.StatusServiceUnavailable)
		return
	}
	transport := &http.Transport{DisableKeepAlives: true, TLSClientConfig: ca.ClientConfig(ca.ClientOptions{
		Leaf: svc.cfg.Identity.NodeCertificate, Bundle: svc.cfg.Identity.Roots, ALPN: []string{"http/1.1"},
		Accept: ca.Expect(spiffe.Node(svc.cfg.Identity.TrustDomain(), node)),
	})}
	header := http.Header{"Accept": r.Header["Accept"], "User-Agent": r.Header["User-Agent"], scrapeTimeoutHeader: r.Header[scrapeTimeoutHeader]}
	body, format, err := fetch(r.Context(), metricsClient(relayTimeout, transport), "https://"+target+"/metrics", header)
	if err != nil {
		svc.cfg.Log.DebugContext(r.Context(), "cannot fetch metrics from another host", slog.String("node", node), slog.Any("error", err))
		http.Error(w, "fetch metrics from node "+node+": "+err.Error(), http.StatusBadGateway)
		return
	}
	w.Header().Set("Content-Type", format)
	w.Header().Set("X-Content-Type-Options", "nosniff")
	_, _ = io.WriteString(w, body) // #nosec G705 -- metrics text with nosniff; fails only if the client is gone
}
