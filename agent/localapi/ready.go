package localapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
)

// NotStarted returns why the host has no working proxy, or "".
func (s Status) NotStarted() string {
	switch {
	case s.TrustDomain == "" && !s.NodeExpired.IsZero():
		return s.JoinError
	case s.TrustDomain == "":
		return "the agent has not joined the mesh: " + cmp.Or(s.JoinError, "it is waiting for a join token or a server; see its log")
	case !slices.ContainsFunc(s.Proxies, func(p feed.ProxyStatus) bool { return !p.Applied.IsZero() }):
		return "the agent is waiting for mesh-proxy"
	default:
		return ""
	}
}

// NotCalling returns why an application started now couldn't call its upstreams, or "". It doesn't
// consider whether the upstreams are running or allow the call.
func (s Status) NotCalling() string {
	if !s.NodeExpired.IsZero() {
		return s.JoinError
	}
	if problem := cmp.Or(s.NotStarted(), s.FolderError, s.PlanRefused); problem != "" {
		return problem
	}
	for _, f := range s.Files {
		if len(f.Problems) > 0 {
			return "a service file has an error: " + f.Problems[0]
		}
	}
	if r := s.Registration.Refusals; len(r) > 0 {
		return fmt.Sprintf("the servers rejected %s: %s", r[0].Service, r[0].Reason)
	}
	for _, l := range s.Leaves {
		if !l.NotAfter.After(s.Now) {
			return fmt.Sprintf("%s has no certificate: %s", l.ID, cmp.Or(l.Error, "signing is in progress"))
		}
	}
	for _, p := range s.Problems {
		if p.Waiting {
			return p.Text()
		}
	}
	for _, l := range s.Listeners {
		if !l.Open && !l.Held {
			return fmt.Sprintf("cannot listen on %s: %s", l.Address, l.Waiting)
		}
	}
	return ""
}

// notServing returns why other hosts can't call all of this host's instances, or "". The text includes
// no names, because the endpoint is unauthenticated.
func (s Status) notServing() string {
	switch {
	case s.NotCalling() != "":
		return "the agent or mesh-proxy is not ready"
	case slices.ContainsFunc(s.Instances, func(i Instance) bool { return i.Health == catalog.HealthCritical }):
		return "an instance is critical"
	case s.GatewayDrained:
		return "the gateway is drained"
	case !s.Registration.Current && !s.Gateway: // a server outage must not take every gateway out of its load balancer
		return "the latest instance state has not reached the servers"
	default:
		return ""
	}
}

// ServeReady serves a scheduler's health check until ctx ends. A scheduler can't reach an
// application that listens only on loopback, and must not stop the old version before the
// mesh uses the new one. A load balancer in front of a gateway uses the same check.
func (api *Server) ServeReady(ctx context.Context) error {
	if api.cfg.ReadyAddress == "" {
		return nil
	}
	l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", api.cfg.ReadyAddress)
	if err != nil {
		return fmt.Errorf("ready_address: %w", err)
	}
	turn := make(chan struct{}, 1) // building a status reads /proc, so limit unauthenticated clients to one CPU
	mux := http.NewServeMux()
	mux.HandleFunc("GET /ready", func(w http.ResponseWriter, r *http.Request) {
		select {
		case turn <- struct{}{}:
		case <-r.Context().Done():
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		problem := api.cfg.Status().notServing()
		<-turn
		if problem != "" {
			http.Error(w, problem, http.StatusServiceUnavailable)
		}
	})
	srv := &http.Server{Handler: mux, ReadTimeout: 5 * time.Second, WriteTimeout: 10 * time.Second, MaxHeaderBytes: 8 << 10}
	defer context.AfterFunc(ctx, func() { _ = srv.Close() })()
	if err := srv.Serve(proxyHeaderListener{l}); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("ready_address: %w", err)
	}
	return nil
}
