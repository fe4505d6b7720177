//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/server/client"
)

// The demo's preferred ports on the loopback address. It picks others if these are in use.
const (
	demoAPIPort = 8480 // where the demo's api listens
	demoWebPort = 9480 // where web connects to api
)

const demoDefinitions = `# The demo's two services. You can edit this file while the mesh is running.
service "web" {
  upstream "api" { local_port = %d }
}
service "api" {
  port     = %d
  protocol = "http"
  check "alive" {
    http     = "http://127.0.0.1:%d/healthz"
    interval = "1s"
    timeout  = "500ms"
  }
}
`

// demo runs two sample applications, web and api, and prints the traffic between them. Once web can call api, it adds a shop.
type demo struct {
	out      io.Writer
	api      *client.Client
	services string // the directory of service definitions
	ui       string // the link to the web UI

	apiAddress, webAddress netip.AddrPort

	last string
	same int
}

// define picks the ports of web and api, and writes their service file. It must run before the agent starts, which would otherwise
// open the ports in the file of a previous run.
func (d *demo) define(ctx context.Context) (err error) {
	if d.apiAddress, err = freeAddress(ctx, loopback(demoAPIPort)); err != nil {
		return err
	}
	if d.webAddress, err = freeAddress(ctx, loopback(demoWebPort)); err != nil {
		return err
	}
	text := fmt.Sprintf(demoDefinitions, d.webAddress.Port(), d.apiAddress.Port(), d.apiAddress.Port())
	return os.WriteFile(filepath.Join(d.services, "demo.hcl"), []byte(text), 0o600)
}

func (d *demo) say(format string, args ...any) {
	_, _ = fmt.Fprintf(d.out, time.Now().Format("15:04:05  ")+format+"\n", args...)
}

// run runs the demo until ctx is done.
func (d *demo) run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	startShop := sync.OnceFunc(func() {
		g.Go(func() error {
			if err := d.runShop(ctx); err != nil && ctx.Err() == nil {
				return fmt.Errorf("run the demo shop: %w", err)
			}
			return nil
		})
	})
	g.Go(func() error { return d.runOpening(ctx, startShop) })
	return g.Wait()
}

// runOpening serves api and calls it from web once a second until ctx is done. After three denials, it allows the call, as an
// operator would. It calls succeeded after every successful call.
func (d *demo) runOpening(ctx context.Context, succeeded func()) error {
	l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", d.apiAddress.String())
	if err != nil {
		return fmt.Errorf("run the demo api service: %w", err)
	}
	server := &http.Server{Handler: http.HandlerFunc(answer), ReadHeaderTimeout: 5 * time.Second}
	served := make(chan error, 1)
	go func() { served <- server.Serve(l) }()
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for refused := 0; ; {
		select {
		case <-ctx.Done():
			err := server.Close()
			<-served //nolint:errcheck // the error only reports that the server was closed
			return err
		case err := <-served:
			return fmt.Errorf("run the demo api service: %w", err)
		case <-tick.C:
		}
		switch d.call(ctx) {
		case http.StatusOK:
			succeeded()
		case http.StatusForbidden:
			if refused++; refused == 3 {
				if err := d.allow(ctx); err != nil && ctx.Err() == nil {
					return err
				}
			}
		}
	}
}

// answer is the handler for the demo's api service. It responds with the caller's identity.
func answer(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, _ = fmt.Fprintf(w, "api was called by %s\n", r.Header.Get("X-Forwarded-Client-Cert")) //nolint:gosec // plain text, for a terminal
}

// call sends one request as the demo's web service, and returns the status code, or 0 if there was no response.
func (d *demo) call(ctx context.Context) (status int) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+d.webAddress.String()+"/hello", nil)
	if err != nil {
		return 0
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		if ctx.Err() == nil {
			d.show("web → api  GET /hello  no response: " + errors.Unwrap(err).Error())
		}
		return 0
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1<<10))
	if err != nil {
		return 0
	}
	if reason := resp.Header.Get("Mesh-Error"); reason != "" {
		d.show(fmt.Sprintf("web → api  GET /hello  %d  mesh-error: %s", resp.StatusCode, reason))
		return resp.StatusCode
	}
	line, _, _ := bytes.Cut(body, []byte("\n"))
	d.show(fmt.Sprintf("web → api  GET /hello  %d  %s", resp.StatusCode, line))
	return resp.StatusCode
}

// show prints line if it has changed, and an occasional reminder if it hasn't.
func (d *demo) show(line string) {
	if line != d.last {
		d.last, d.same = line, 0
		d.say("%s", line)
		return
	}
	if d.same++; d.same%30 == 0 {
		d.say("%s  (repeated %d times)", line, d.same)
	}
}

// allow does what "meshctl intention allow web api" does.
func (d *demo) allow(ctx context.Context) error {
	d.say("$ meshctl intention allow web api")
	changes, err := d.apply(ctx, `intention "web" "api" {
  action = "allow"
  reason = "the demo"
}`)
	if err != nil {
		return fmt.Errorf("create the demo intention: %w", err)
	}
	for _, c := range changes {
		d.say("%s %s: %s, revision %d", c.Kind, c.Name, c.Change, c.Revision)
	}
	return nil
}
