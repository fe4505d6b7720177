package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/bench/load"
)

// memoryResult is the private memory of a contender's two proxies, in bytes.
type memoryResult struct {
	Name string `json:"name"`
	// Near and Far are measured with the configuration loaded, before any load.
	Near uint64 `json:"near"`
	Far  uint64 `json:"far"`
	// PerConnection is what an idle mutual TLS connection adds to Far.
	PerConnection float64 `json:"per_connection"`
}

// memory measures the proxies at rest, and then with connections that have carried one request each.
func (b *bench) memory(ctx context.Context) error {
	contenders := b.options.contenders(baseName, haproxyName, envoyName)
	return b.options.stage(b.dir).withProxies(ctx, contenders, []scenario{mutual}, func(f *field) error {
		lanes, err := f.lanesOf(contenders, mutual)
		if err != nil {
			return err
		}
		results, err := b.atRest(ctx, lanes)
		if err != nil {
			return err
		}
		d, err := f.meshDialer()
		if err != nil {
			return err
		}
		var conns []*tls.Conn
		defer func() {
			for _, conn := range conns {
				_ = conn.Close() // the proxy may have closed it first
			}
		}()
		for _, l := range lanes {
			for range b.options.IdleConns {
				conn, err := askOnce(ctx, d, l.parts[1].mesh)
				if err != nil {
					return fmt.Errorf("open idle connections to %s: %w", l.name, err)
				}
				conns = append(conns, conn)
			}
		}
		crowded, err := b.atRest(ctx, lanes)
		if err != nil {
			return err
		}
		for i := range results {
			results[i].PerConnection = (float64(crowded[i].Far) - float64(results[i].Far)) / float64(b.options.IdleConns)
		}
		b.report.Memory = results
		return nil
	})
}

// atRest scrapes the proxies' metrics, gives them time to release memory, and measures what remains.
func (b *bench) atRest(ctx context.Context, lanes []lane) (out []memoryResult, err error) {
	for _, l := range lanes {
		for _, p := range l.parts {
			if _, err := load.Scrape(ctx, p.metrics, ""); err != nil {
				return nil, err
			}
		}
	}
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-time.After(b.options.IdleFor):
	}
	for _, l := range lanes {
		near, errNear := load.MemoryOf(l.parts[0].pids)
		far, errFar := load.MemoryOf(l.parts[1].pids)
		if err := errors.Join(errNear, errFar); err != nil {
			return nil, err
		}
		out = append(out, memoryResult{Name: l.name, Near: near.Private, Far: far.Private})
	}
	return out, nil
}

// meshDialer connects to the destination's proxy as the caller's does.
func (f *field) meshDialer() (*tls.Dialer, error) {
	cert, err := tls.LoadX509KeyPair(f.path("near.pem"), f.path("near.pem"))
	return &tls.Dialer{Config: &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{cert}, NextProtos: []string{"http/1.1"},
		ServerName: proxy.ServerName(meshPort, instance(0), clusterName(httpCluster), catalog.DefaultNamespace),
		// Peers are known by a URI. Whom this client talks to does not matter here.
		InsecureSkipVerify: true,
	}}, err
}

// askOnce returns a new connection that has carried one request.
func askOnce(ctx context.Context, d *tls.Dialer, address string) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	nc, err := d.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	conn, _ := nc.(*tls.Conn) // as its Dialer promises
	if err := once(conn); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return conn, nil
}

// once sends one request and reads the answer.
func once(conn *tls.Conn) error {
	if err := conn.SetDeadline(time.Now().Add(startTimeout)); err != nil {
		return err
	}
	if _, err := io.WriteString(conn, "GET "+load.SmallPath+" HTTP/1.1\r\nHost: api.default.mesh\r\n\r\n"); err != nil {
		return err
	}
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return err
	}
	n, err := io.Copy(io.Discard, resp.Body)
	if err := errors.Join(err, resp.Body.Close()); err != nil {
		return err
	}
	if resp.StatusCode != http.StatusOK || n != load.SmallLength {
		return fmt.Errorf("status %d and %d bytes", resp.StatusCode, n)
	}
	return nil
}
