//go:build integration

package fleet_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"
)

const shopHostname = "shop.example.com"

// A visitor requests the shop's page through the ingress gateway, and verifies its certificate.
type visitor struct{ client *http.Client }

func (f *fleet) newVisitor() visitor {
	f.t.Helper()

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(f.read("secrets/" + shopHostname + ".crt")))
	gateway := net.JoinHostPort(f.hosts["edge-1"].Address, "443")

	// With a connection for each request, the client never hides a failure by retrying.
	transport := &http.Transport{
		DisableKeepAlives: true,
		TLSClientConfig:   &tls.Config{RootCAs: roots},
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			return f.workstation.Dial(gateway)
		},
	}

	return visitor{client: &http.Client{Transport: transport, Timeout: 30 * time.Second}}
}

// get requests the page. Any status other than 200 is an error, which includes the body.
func (v visitor) get() error {
	response, err := v.client.Get("https://" + shopHostname + "/")
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()

	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %q", response.Status, body)
	}

	return err
}

// A load is a visitor who sends five requests per second.
type load struct {
	// stop ends the load, after which the other fields can be read.
	stop     func()
	requests int
	failures []string
}

// startLoad starts a load, which ends with the test at the latest.
func (f *fleet) startLoad() *load {
	f.t.Helper()

	var running sync.WaitGroup
	ctx, cancel := context.WithCancel(f.t.Context())
	l := &load{stop: func() {
		cancel()
		running.Wait()
	}}
	f.t.Cleanup(l.stop)

	v := f.newVisitor()
	running.Go(func() {
		for ticks := time.Tick(200 * time.Millisecond); ctx.Err() == nil; <-ticks {
			l.requests++
			if err := v.get(); err != nil {
				l.failures = append(l.failures, time.Now().Format(time.StampMilli)+": "+err.Error())
			}
		}
	})

	return l
}

// withoutLoss makes a change under load, and fails the test if any request fails.
func (f *fleet) withoutLoss(change func()) {
	f.t.Helper()

	l := f.startLoad()
	change()
	l.stop()

	f.t.Logf("%d of %d requests failed", len(l.failures), l.requests)
	if l.requests == 0 || len(l.failures) > 0 {
		f.t.Errorf("want requests, and no failures:\n%s", strings.Join(l.failures[:min(20, len(l.failures))], "\n"))
	}
}
