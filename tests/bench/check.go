package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

// lane returns a contender's lane in a scenario, after checking that it does all the work.
func (f *field) lane(ctx context.Context, name string, s scenario) (lane, error) {
	l, err := f.find(name, s)
	if err != nil {
		return l, err
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	// A listening socket that a process has inherited outlives it, so a request to a dead proxy would hang.
	for _, p := range f.processes {
		go func() {
			select {
			case <-p.Done():
				cancel()
			case <-ctx.Done():
			}
		}()
	}
	switch {
	case s == ingress:
		err = harness.Retry(ctx, f.alive, func() error { return checkGateway(ctx, l) })
	case f.topology.redis:
		err = f.awaitRedis(ctx, l.address)
	case s == stream || s == egress || len(l.parts) == 0:
		err = harness.Retry(ctx, f.alive, func() error {
			return sendOnce(load.Job{Address: l.address, Greet: l.greet, Path: load.SmallPath, Length: load.SmallLength, Connections: 1}, 1)
		})
	default:
		err = f.checkHTTP(ctx, l)
	}
	if err == nil && isMesh(name) {
		err = f.awaitMetrics(ctx, l)
	}
	if err != nil {
		return l, fmt.Errorf("check %s with %s: %w", name, s, err)
	}
	return l, nil
}

// awaitMetrics waits until a lane's proxies listen for scrapes, which may be after their first requests. It only connects, because a
// scrape would add to the memory that is measured.
func (f *field) awaitMetrics(ctx context.Context, l lane) error {
	for _, p := range l.parts {
		page, err := url.Parse(p.metrics)
		if err != nil {
			return err
		}

		err = harness.Retry(ctx, f.alive, func() error {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", page.Host)
			if err != nil {
				return err
			}

			return conn.Close()
		})
		if err != nil {
			return fmt.Errorf("wait for the metrics endpoint: %w", err)
		}
	}

	return nil
}

// sendOnce sends one batch of requests in a new session.
func sendOnce(job load.Job, requests int) error {
	session, err := job.Open()
	if err != nil {
		return err
	}
	return errors.Join(session.Run(requests), session.Close())
}

// checkHTTP waits until a contender serves. Then it verifies that requests arrive with the caller's identity, and that rules are enforced.
func (f *field) checkHTTP(ctx context.Context, l lane) error {
	get := get
	if l.scenario == mutual2 {
		get = get2
	}
	url := "http://" + l.address
	err := harness.Retry(ctx, f.alive, func() error {
		status, body, err := get(ctx, url+load.EchoPath)
		switch {
		case err != nil:
			return err
		case status != http.StatusOK:
			return fmt.Errorf("status %d: %s", status, body)
		case !carriesCaller(body):
			return fmt.Errorf("the request arrives without the caller's identity: %q", body)
		}
		return nil
	})
	if err != nil || l.bare {
		return err
	}
	if status, body, err := get(ctx, url+"/admin/users"); err != nil || status != http.StatusForbidden {
		return fmt.Errorf("/admin/ should be refused by 403: status %d, %s, error %w", status, body, err)
	}
	if l.name == routedName {
		return checkRoutes(ctx, get, url)
	}
	return nil
}

// carriesCaller tells whether a request's head names caller and callee. Envoy
// puts a hash between the two.
func carriesCaller(head string) bool {
	for line := range strings.Lines(head) {
		name, value, _ := strings.Cut(line, ": ")
		if !strings.EqualFold(name, "x-forwarded-client-cert") {
			continue
		}
		for _, callee := range []spiffe.ID{api(), service(clusterName(http2Cluster))} {
			by, uri, _ := strings.Cut(l7.ForwardedClientCert(callee, web()), ";")
			if strings.HasPrefix(value, by+";") && strings.HasSuffix(value, ";"+uri+"\r\n") {
				return true
			}
		}
	}
	return false
}

func get(ctx context.Context, url string) (status int, body string, err error) {
	return fetch(ctx, http.DefaultClient, url)
}

// get2 asks over HTTP/2 with prior knowledge.
func get2(ctx context.Context, url string) (status int, body string, err error) {
	transport := &http.Transport{Protocols: new(http.Protocols)}
	transport.Protocols.SetUnencryptedHTTP2(true)
	defer transport.CloseIdleConnections()
	return fetch(ctx, &http.Client{Transport: transport}, url)
}

func fetch(ctx context.Context, client *http.Client, url string) (status int, body string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return 0, "", err
	}
	req.Close = true
	resp, err := client.Do(req)
	if err != nil {
		return 0, "", err
	}
	data, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(data), errors.Join(err, resp.Body.Close())
}
