// Package traffic implements the meshctl commands that inspect traffic: the live views top and tap, the history
// in flows, dependencies, denials and events, and explain, which diagnoses a single request.
package traffic

import (
	"context"
	"errors"
	"iter"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// observerFlags holds the flags that select the proxies to query and the traffic to show.
type observerFlags struct {
	src, dst string
	local    bool
	host     cli.Agent

	withSites bool // reports include the ingress gateways' results
}

func (f *observerFlags) define(c *cobra.Command) {
	c.Flags().StringVar(&f.src, "src", "", "filter by source: SERVICE, NAMESPACE/SERVICE, NAMESPACE/*, PEER:SERVICE, or a SPIFFE ID")
	c.Flags().StringVar(&f.dst, "dst", "", "filter by destination, in the same form as --src")
	f.defineLocal(c)
}

func (f *observerFlags) defineLocal(c *cobra.Command) {
	c.Flags().BoolVar(&f.local, "local", false, "query only this host's agent, without a token or server (use SPIFFE IDs for services in peer meshes)")
	f.host.Flag(c)
}

// sides returns source and destination with their namespaces. If neither is given, the
// current namespace selects all of its destinations, as in lists.
func (f *observerFlags) sides(ctx context.Context, a *cli.App) (source, destination string) {
	if !f.local {
		a.LearnPeers(ctx)
	}
	if ns := a.CurrentNamespace(); ns != "" && f.src == "" && f.dst == "" {
		return "", ns + "/*"
	}
	return a.Peers.Spell(a.Qualify(f.src)), a.Peers.Spell(a.Qualify(f.dst))
}

// An observer queries the proxies for traffic, through the servers or through the local agent.
type observer struct {
	api   *client.Client
	app   *cli.App
	local bool // api is the local agent
	// spare is the local agent, used as a fallback if no server responds. It is nil if there is no agent.
	spare *client.Client
}

// observe returns an observer that queries the servers, or the local agent if --local is set or there are no servers.
func (f *observerFlags) observe(a *cli.App) (*observer, error) {
	if err := a.CheckFormat(); err != nil {
		return nil, err
	}
	here, err := client.New(client.Config{Address: "unix://" + f.host.Socket})
	if err != nil {
		return nil, err
	}
	if _, err := os.Stat(f.host.Socket); err != nil {
		if f.local {
			return nil, cli.Fail(cli.ExitUnreachable, "cannot access the agent's socket %s: %v; is the agent running?", f.host.Socket, errors.Unwrap(err))
		}
		here = nil
	}
	if f.local {
		return &observer{api: here, app: a, local: true}, nil
	}
	api, err := a.Client()
	if err != nil {
		if cli.ExitCode(err) == cli.ExitUnreachable && here != nil {
			return &observer{api: here, app: a, local: true}, nil
		}
		return nil, err
	}
	return &observer{api: api, app: a, spare: here}, nil
}

// fallBack switches to the local agent, if there is one and err indicates that no server is reachable. It reports whether it switched.
func (o *observer) fallBack(err error) bool {
	if o.spare == nil || cli.ExitCode(err) != cli.ExitUnreachable {
		return false
	}
	o.app.Note("%s; falling back to the local agent, which covers only this host's proxies", cli.FirstLine(err))
	o.api, o.local, o.spare = o.spare, true, nil
	return true
}

// follow calls take for each response in a stream until the command is interrupted or take fails. It prints notes about watched
// hosts and dropped records.
func (o *observer) follow(ctx context.Context, stream func() iter.Seq2[flow.Answer, error], take func(flow.Answer) error) error {
	return o.app.Reconnect(ctx, func(up func() bool) error {
		run := func() error {
			var silent []string
			for answer, err := range stream() {
				if err != nil {
					return err
				}
				if answer.Caught && up() {
					o.spare = nil // once the stream has worked, don't fall back
					o.noteHosts(answer)
				}
				for _, host := range answer.Silent { // a host can also drop out later
					if !slices.Contains(silent, host) {
						silent = append(silent, host)
						o.app.Note("not watching %s", host)
					}
				}
				if answer.Dropped > 0 {
					o.app.Note("dropped %d records: traffic is arriving faster than it can be displayed", answer.Dropped)
				}
				if err := take(answer); err != nil {
					return err
				}
			}
			return nil
		}
		err := run()
		if err != nil && o.fallBack(err) {
			err = run()
		}
		return err
	})
}

// background runs follow in a goroutine. It returns one channel for the responses and one for follow's result.
func (o *observer) background(ctx context.Context, stream func() iter.Seq2[flow.Answer, error]) (<-chan flow.Answer, <-chan error) {
	answers, ended := make(chan flow.Answer, 64), make(chan error, 1)
	go func() {
		ended <- o.follow(ctx, stream, func(answer flow.Answer) error {
			select {
			case answers <- answer:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	}()
	return answers, ended
}

// noteHosts prints which hosts are being watched.
func (o *observer) noteHosts(answer flow.Answer) {
	switch {
	case o.local:
		o.app.Note("watching this host's proxies")
	case answer.Hosts == 0:
		o.app.Note("no connected host runs or calls a matching service; waiting for one")
	case answer.Hosts == 1:
		o.app.Note("watching 1 host")
	default:
		o.app.Note("watching %d hosts", answer.Hosts)
	}
}
