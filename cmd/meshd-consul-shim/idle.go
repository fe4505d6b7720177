package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

// idle is all that the idle image does. It ignores SIGHUP, which asks for a reload, and SIGPIPE from a closed log.
// It has no child processes to inherit that.
func idle() {
	signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGQUIT)
	defer stop()
	if address, ok := adminAddress(os.Environ()); ok {
		// Not fatal: most jobs never use the endpoint.
		if l, err := new(net.ListenConfig).Listen(ctx, "tcp", address.String()); err != nil {
			fmt.Fprintln(os.Stderr, "meshd: can't serve /ready:", err)
		} else {
			server := &http.Server{Handler: readiness(), ReadTimeout: 10 * time.Second}
			go func() { _ = server.Serve(l) }() // until the process exits
		}
	}
	<-ctx.Done()
}

// adminAddress returns the loopback address that Nomad chose for Envoy's admin interface.
func adminAddress(environment []string) (netip.AddrPort, bool) {
	for _, variable := range environment {
		if name, value, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "NOMAD_ENVOY_ADMIN_ADDR_") {
			address, err := netip.ParseAddrPort(value)
			return address, err == nil && address.Addr().IsLoopback()
		}
	}
	return netip.AddrPort{}, false
}

// readiness serves Envoy's /ready, which jobs poll before they start their application. The response is constant, because the
// shim lets this task start only after the host's proxy serves the allocation.
func readiness() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /ready", func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "LIVE\n") })
	return mux
}
