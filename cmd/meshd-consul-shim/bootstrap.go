package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/cmd/internal/repeatflag"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// readyTimeout is below the minute for which Nomad retries, so that the task's event has the reason.
	readyTimeout = 45 * time.Second
	retryPause   = 200 * time.Millisecond
)

// options are the flags of "consul connect envoy", without their dashes.
type options map[string]string

// get returns a flag, or else the environment variable that Consul's CLI reads for it.
func (o options) get(flag, variable string) string {
	return cmp.Or(o[flag], credential.Getenv(variable))
}

// parseBootstrap reports whether args is Nomad's command. It accepts unknown flags, which
// configure Envoy and vary with Nomad's version.
func parseBootstrap(args []string, repeats *repeatflag.Tracker) (options, bool) {
	if len(args) < 2 || !slices.Equal(args[:2], []string{"connect", "envoy"}) {
		return nil, false
	}
	o := options{}
	for i := 2; i < len(args); i++ {
		name, value, inline := strings.Cut(strings.TrimLeft(args[i], "-"), "=")
		if !inline && i+1 < len(args) && !strings.HasPrefix(args[i+1], "-") {
			i++
			value = args[i]
		}
		o[name] = value
		repeats.Record(name, value)
	}
	_, ok := o["bootstrap"]
	return o, ok && o["proxy-id"] != ""
}

// bootstrap waits for the agent, loads the idle image, and prints an empty Envoy configuration.
func bootstrap(ctx context.Context, o options, stdout, stderr io.Writer) error {
	warnings, err := waitForProxy(ctx, o, readyTimeout)
	if err != nil {
		return err
	}
	// Not fatal: the client may name another image, or the job another driver.
	if err := provideImage(ctx, engineSockets()); err != nil {
		warnings += fmt.Sprintf("meshd: can't load the image %s: %v\n", idleImage, err)
	}
	_, _ = io.WriteString(stderr, warnings) // only a log
	_, err = io.WriteString(stdout, "{}\n")
	return err
}

// waitForProxy returns the agent's warnings once it serves the proxy's service.
func waitForProxy(ctx context.Context, o options, timeout time.Duration) (string, error) {
	client, base, err := agentClient(o)
	if err != nil {
		return "", err
	}
	defer client.CloseIdleConnections()
	target := base + "/v1/meshd/proxy/" + url.PathEscape(o["proxy-id"])
	if namespace := o.get("namespace", "CONSUL_NAMESPACE"); namespace != "" {
		target += "?ns=" + url.QueryEscape(namespace)
	}
	header := http.Header{}
	if token := o.get("token", "CONSUL_HTTP_TOKEN"); token != "" {
		header.Set("X-Consul-Token", token)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	reason := "the agent doesn't respond"
	for ctx.Err() == nil {
		status, body, err := send(ctx, client, http.MethodGet, target, header, nil)
		switch {
		case err != nil:
			if ctx.Err() == nil {
				reason = err.Error()
			}
		case status == http.StatusOK:
			return body, nil
		case status == http.StatusUnprocessableEntity:
			return "", errors.New(strings.TrimSpace(body))
		case status == http.StatusNotFound || status == http.StatusNotImplemented:
			return "", fmt.Errorf("%s can't run Connect jobs (%d %s): it must be a current meshd agent with consul_api and nomad blocks; "+
				"to use Consul, remove this shim from Nomad's PATH", base, status, strings.TrimSpace(body))
		default:
			reason = strings.TrimSpace(body)
		}
		retry.Sleep(ctx, retryPause)
	}
	return "", fmt.Errorf("the service isn't ready after %s: %s", timeout, reason)
}

// agentClient returns a client and the base URL for the address that Nomad uses for Consul.
func agentClient(o options) (*http.Client, string, error) {
	address := cmp.Or(o.get("http-addr", "CONSUL_HTTP_ADDR"), "127.0.0.1:8500")
	if socket, ok := strings.CutPrefix(address, "unix://"); ok {
		return socketClient(socket), "http://agent", nil
	}
	if !strings.Contains(address, "://") {
		scheme := "http://"
		if credential.Getenv("CONSUL_HTTP_SSL") == "true" {
			scheme = "https://"
		}
		address = scheme + address
	}
	roots, err := credential.Roots(o.get("ca-file", "CONSUL_CACERT"))
	if err != nil {
		return nil, "", fmt.Errorf("read the CA file in Nomad's consul block: %w", err)
	}
	config := &tls.Config{
		RootCAs:            roots,
		ServerName:         o.get("tls-server-name", "CONSUL_TLS_SERVER_NAME"),
		InsecureSkipVerify: credential.Getenv("CONSUL_HTTP_SSL_VERIFY") == "false", //nolint:gosec // Nomad's own verify_ssl setting
	}
	return &http.Client{Transport: &http.Transport{TLSClientConfig: config}}, address, nil
}

func socketClient(path string) *http.Client {
	return &http.Client{Transport: &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", path)
	}}}
}

// send returns the status and the start of the body of a response.
func send(ctx context.Context, client *http.Client, method, target string, header http.Header, body io.Reader) (int, string, error) {
	request, err := http.NewRequestWithContext(ctx, method, target, body)
	if err != nil {
		return 0, "", err
	}
	request.Header = header
	response, err := client.Do(request)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close() //nolint:errcheck // only read
	text, err := io.ReadAll(io.LimitReader(response.Body, 64<<10))
	return response.StatusCode, string(text), err
}
