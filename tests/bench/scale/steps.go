package main

import (
	"bytes"
	"context"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/miekg/dns"

	"github.com/meshd/meshd/tests/bench/harness"
)

// A step does something in a world, and verifies the response. Its texts can have variables: see [world.expand] and [world.match].
type step interface {
	run(context.Context, *world) error
	fmt.Stringer
}

// command runs a client program in the world's directory.
type command struct {
	program, args string
	want          string
	exitCodes     []int
}

// ctl runs meshctl. Arguments are separated by spaces, and can be in double quotes.
func ctl(args, want string) command { return command{"meshctl", args, want, []int{0}} }

func consulCLI(args, want string) command { return command{"consul", args, want, []int{0}} }

func (c command) exits(codes ...int) command {
	c.exitCodes = codes
	return c
}

func (c command) String() string { return c.program + " " + c.args }

func (c command) run(ctx context.Context, w *world) error {
	fields := csv.NewReader(strings.NewReader(w.expand(c.args)))
	fields.Comma = ' '
	args, err := fields.Read()
	if err != nil {
		return err
	}

	cmd := exec.CommandContext(ctx, filepath.Join(w.Bin, c.program), args...)
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		return err
	}
	w.meter.addExited(roleClient, cmd.ProcessState)

	if code := cmd.ProcessState.ExitCode(); !slices.Contains(c.exitCodes, code) {
		return fmt.Errorf("%s: exit code %d: %s", c, code, excerpt(out))
	}

	return w.match(c, c.want, out)
}

// An endpoint is an HTTP API of a world.
type endpoint string

const (
	serverAPI endpoint = "server"
	agentAPI  endpoint = "agent"
	consulAPI endpoint = "consul"
)

// request is an HTTP request.
type request struct {
	to endpoint
	// line is the method and the path.
	line string
	// body is the text to send, or @FILE.
	body     string
	want     string
	statuses []int
	// stream reads only until the response contains want, which is then plain text.
	stream bool
}

func api(line, want string) request {
	return request{to: serverAPI, line: line, want: want, statuses: []int{http.StatusOK}}
}

func local(line, want string) request {
	return request{to: agentAPI, line: line, want: want, statuses: []int{http.StatusOK}}
}

func consul(line, want string) request {
	return request{to: consulAPI, line: line, want: want, statuses: []int{http.StatusOK}}
}

func (r request) with(body string) request {
	r.body = body
	return r
}

func (r request) status(statuses ...int) request {
	r.statuses = statuses
	return r
}

func (r request) streaming() request {
	r.stream = true
	return r
}

// ifExists lets the request find nothing.
func (r request) ifExists() request { return r.status(http.StatusOK, http.StatusNotFound) }

func (r request) String() string { return r.line }

func (r request) run(ctx context.Context, w *world) error {
	body, err := w.content(r.body)
	if err != nil {
		return err
	}

	response, err := w.send(ctx, r.to, w.expand(r.line), body)
	if err != nil {
		return err
	}
	defer response.Body.Close() //nolint:errcheck // only read

	if !slices.Contains(r.statuses, response.StatusCode) {
		out, _ := io.ReadAll(response.Body) // only for the message
		return fmt.Errorf("%s: %s: %s", r, response.Status, excerpt(out))
	}
	if r.stream {
		return readUntil(response.Body, []byte(w.expand(r.want)))
	}

	out, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}

	return w.match(r, r.want, out)
}

func readUntil(stream io.Reader, want []byte) error {
	var tail []byte
	chunk := make([]byte, 64<<10)
	for {
		n, err := stream.Read(chunk)
		tail = append(tail[max(0, len(tail)-len(want)):], chunk[:n]...)
		if bytes.Contains(tail, want) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("the stream ended without %q: %w", want, err)
		}
	}
}

// lookup is a DNS query.
type lookup struct {
	kind       uint16
	name, want string
	rcode      int
	// server defaults to dnsAddress.
	server string
}

func (l lookup) String() string { return dns.TypeToString[l.kind] + " " + l.name }

func (l lookup) run(ctx context.Context, w *world) error {
	query := new(dns.Msg).SetQuestion(dns.Fqdn(w.expand(l.name)), l.kind).SetEdns0(4096, false)

	server := dnsAddress
	if l.server != "" {
		server = l.server
	}
	response, _, err := (&dns.Client{Timeout: w.Limit}).ExchangeContext(ctx, query, server)
	if err != nil {
		return fmt.Errorf("%s: %w", l, err)
	}
	if response.Rcode != l.rcode {
		return fmt.Errorf("%s: %s", l, dns.RcodeToString[response.Rcode])
	}

	return w.match(l, l.want, fmt.Append(nil, response.Answer))
}

// call is an application's request to the echo service, through the upstream at a local port.
type call struct{ port, status int }

func (c call) String() string { return fmt.Sprint("call to port ", c.port) }

func (c call) run(ctx context.Context, _ *world) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://127.0.0.1:%d/", c.port), nil)
	if err != nil {
		return err
	}

	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return err
	}
	out, err := io.ReadAll(response.Body)
	if err := errors.Join(err, response.Body.Close()); err != nil {
		return err
	}

	if response.StatusCode != c.status || c.status == http.StatusOK && string(out) != echoResponse {
		return fmt.Errorf("%s: %s: %s", c, response.Status, excerpt(out))
	}

	return nil
}

// action is a step that is written in Go.
type action func(*world, context.Context) error

func (action) String() string { return "" }

func (a action) run(ctx context.Context, w *world) error { return a(w, ctx) }

// sequence runs steps in order.
type sequence []step

func (s sequence) String() string { return s[0].String() }

func (s sequence) run(ctx context.Context, w *world) error {
	for _, one := range s {
		if err := one.run(ctx, w); err != nil {
			return err
		}
	}

	return nil
}

// eventually repeats a step until it succeeds.
type eventually struct{ step }

func (e eventually) run(ctx context.Context, w *world) error {
	return harness.Retry(ctx, w.meter.alive, func() error { return e.step.run(ctx, w) })
}

// slowly is like eventually, for a step that is too expensive to repeat often.
type slowly struct{ step }

func (s slowly) run(ctx context.Context, w *world) error {
	return harness.Retry(ctx, w.meter.alive, func() error {
		err := s.step.run(ctx, w)
		if err != nil {
			time.Sleep(250 * time.Millisecond)
		}
		return err
	})
}

// excerpt shortens a response for an error message.
func excerpt(out []byte) string {
	const limit = 400
	text := strings.Join(strings.Fields(string(out[:min(len(out), 4*limit)])), " ")

	return text[:min(len(text), limit)]
}
