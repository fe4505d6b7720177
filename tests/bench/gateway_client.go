package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/bench/load"
)

// gatewayClient is a [client] for HTTPS, which package load doesn't speak. It records no latencies, because net/http's own delays would dominate them.
type gatewayClient struct {
	// callers has a transport for each request in flight. The streams of an HTTP/2 connection share one.
	callers []*http.Transport
	ask     func(*http.Transport) error
	out     load.Result
}

// newGatewayClient returns a client for a job. With resume, each caller first gets a session ticket
// of its own, and any later request fails unless its connection resumed a TLS session.
func newGatewayClient(ctx context.Context, job load.Job, resume bool) (client, error) {
	c := &gatewayClient{ask: func(t *http.Transport) error { return askGateway(ctx, t, job, resume) }}
	for range job.Connections {
		t := gatewayTransport(job)
		c.callers = append(c.callers, slices.Repeat([]*http.Transport{t}, max(1, job.Streams))...)
		if !resume {
			continue
		}

		t.TLSClientConfig.ClientSessionCache = tls.NewLRUClientSessionCache(1)
		if err := askGateway(ctx, t, job, false); err != nil {
			return nil, errors.Join(fmt.Errorf("get a session ticket: %w", err), c.Close())
		}
	}
	return c, nil
}

// Run implements client.
func (c *gatewayClient) Run(requests int) error {
	var sent atomic.Int64
	var group errgroup.Group
	start := time.Now()
	for _, t := range c.callers {
		group.Go(func() (err error) {
			for err == nil && sent.Add(1) <= int64(requests) {
				err = c.ask(t)
			}
			return err
		})
	}
	err := group.Wait()
	c.out.Requests += requests
	c.out.Busy += time.Since(start)
	return err
}

// Take implements client.
func (c *gatewayClient) Take() load.Result {
	out := c.out
	c.out = load.Result{}
	return out
}

// Close implements client.
func (c *gatewayClient) Close() error {
	for _, t := range c.callers {
		t.CloseIdleConnections()
	}
	return nil
}

// gatewayTransport returns a transport that has one connection at a time.
func gatewayTransport(job load.Job) *http.Transport {
	t := &http.Transport{
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, job.Address)
		},
		// Verifying the chain would only slow the client down.
		TLSClientConfig:     &tls.Config{InsecureSkipVerify: true, MinVersion: tls.VersionTLS13, CurvePreferences: []tls.CurveID{tls.X25519}},
		TLSHandshakeTimeout: startTimeout, ResponseHeaderTimeout: startTimeout,
		Protocols: new(http.Protocols), MaxConnsPerHost: 1, DisableKeepAlives: job.Reconnect, DisableCompression: true,
	}
	t.Protocols.SetHTTP1(job.Call == "")
	t.Protocols.SetHTTP2(job.Call != "")
	return t
}

func askGateway(ctx context.Context, t *http.Transport, job load.Job, wantResumed bool) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+peerName+job.Path, nil)
	if err != nil {
		return err
	}
	resp, err := t.RoundTrip(req)
	if err != nil {
		return err
	}
	n, err := io.Copy(io.Discard, resp.Body)
	if err == nil && (resp.StatusCode != http.StatusOK || n != int64(job.Length) || (resp.ProtoMajor == 2) != t.Protocols.HTTP2()) {
		err = fmt.Errorf("%s %s with %d bytes", resp.Proto, resp.Status, n)
	}
	if err == nil && resp.TLS.DidResume != wantResumed {
		err = fmt.Errorf("TLS session resumed: %t, want %t", resp.TLS.DidResume, wantResumed)
	}
	return errors.Join(err, resp.Body.Close())
}

// checkGateway verifies that a gateway names the client. The address isn't compared, because Envoy replaces a loopback address.
func checkGateway(ctx context.Context, l lane) error {
	transport := gatewayTransport(load.Job{Address: l.address, Reconnect: true})
	status, head, err := fetch(ctx, &http.Client{Transport: transport}, "https://"+peerName+load.EchoPath)
	if head = strings.ToLower(head); err == nil && (!strings.Contains(head, "x-forwarded-for: ") || !strings.Contains(head, "x-forwarded-proto: https")) {
		err = fmt.Errorf("status %d, and the request arrives as %q", status, head)
	}
	return err
}
