package doctor

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/oldproxy"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/meshpb"
)

// hostReport checks this host, using the local agent's status.
func hostReport(ctx context.Context, host cli.Agent) (report, error) {
	r := report{Covered: "this host's status, not its traffic"}
	st, err := host.Status(ctx)
	if err != nil {
		return r, err
	}
	if !st.NodeExpired.IsZero() { // every other failure on the host follows from this one
		r.add(client.FactFail, "node %s is locked out: %s", st.Node, st.JoinError)
		return r, nil
	}
	if st.TrustDomain == "" {
		r.add(client.FactFail, "node %s has not joined: %s → on a server, run %s and save the token in the agent's token file", st.Node, cmp.Or(st.JoinError, "-"), shell.Command("meshctl token join --node %s", st.Node))
		return r, nil
	}
	r.add(client.FactOK, "node %s in %s, mesh address %s", st.Node, st.TrustDomain, cmp.Or(st.Address, "-"))
	r.Caveat = new(client.NoEvidence("a local check does not include alerts → meshctl alerts"))
	r.servers(st)
	r.proxies(st)
	r.warnOfUpgrade(st.Node, oldproxy.Describe(st.Proxies, st.Version), "meshctl proxy close-old --local")
	r.leaves(st)
	r.services(st)
	for _, l := range st.Listeners {
		if l.Waiting != "" {
			r.add(client.FactFail, "%s cannot listen on %s: %s", l.Name, l.Address, l.Waiting)
		}
	}
	for _, p := range st.Broken {
		if !alreadyReported(st, p) {
			r.add(diagnosis.CheckMark(p), "%s", p.Text)
		}
	}
	r.recent(st)
	r.localHostChecks(st)
	for _, f := range st.Findings {
		r.add(client.FactWarn, "%s", f)
	}
	return r, nil
}

// recent adds problems that may be transient. They aren't failures yet, but --wait must wait for the outcome, because every
// problem is recent after an agent restart.
func (r *report) recent(st localapi.Status) {
	for _, p := range st.Recent {
		switch p.Code {
		case catalog.ProblemPlan, catalog.ProblemUnreachable, catalog.ProblemEjected, catalog.ProblemPeer:
			// These occur intermittently even on a healthy host.
		default:
			if !alreadyReported(st, p) && diagnosis.Mark(p) == client.FactFail {
				r.add(client.FactWarn, "%s", p.Text)
				r.transient = append(r.transient, p.Text)
			}
		}
	}
}

// alreadyReported reports whether another part of the agent's status already describes the problem.
func alreadyReported(st localapi.Status, p catalog.Problem) bool {
	switch p.Code {
	case catalog.ProblemProxyDown, catalog.ProblemMeshPort, catalog.ProblemUpstreamPort, catalog.ProblemRegistration, catalog.ProblemCertificate:
		return true
	case catalog.ProblemDatacenter:
		return p.Kind == problems.PeerUpstreamDenied // it is among the denied upstreams
	case catalog.ProblemCapture:
		return p.Kind == "open-at-boot" // it is among the findings
	case catalog.ProblemBypass:
		return p.Kind == "port-open" && len(st.Findings) > 0 // the findings have the address and the fix
	case catalog.ProblemDefinition:
		if p.Kind == "name-conflict" || p.Kind == "job-unidentified" {
			return false // they name no service, but no source reports them
		}

		// The problems of sources name no service. Those of Connect jobs and exposed paths do, and appear nowhere else.
		for _, f := range st.Files {
			for _, text := range slices.Concat(f.Warnings, f.Problems) {
				if catalog.TrimProblems([]catalog.Problem{{Code: p.Code, Text: text}})[0].Text == p.Text {
					return true
				}
			}
		}
		return p.Service == ""
	case catalog.ProblemPlan:
		return p.Severity == catalog.SeverityWarning && !strings.HasPrefix(string(p.Kind), "traefik-")
	default:
		return false
	}
}

func (r *report) servers(st localapi.Status) {
	switch {
	case st.Server.Server != "":
		r.add(client.FactOK, "connected to server %s (%s) for %s", st.Server.ServerID, st.Server.Server, cli.Since(st.Server.Since))
	default:
		first := time.Time{}
		for _, l := range st.Leaves {
			if first.IsZero() || l.NotAfter.Before(first) {
				first = l.NotAfter
			}
		}
		text := fmt.Sprintf("no server connection for %s (%s); using the state cached on disk", cli.Since(st.Server.Since), cmp.Or(st.Server.Error, "-"))
		if !first.IsZero() {
			text += ", and the first certificate expires in " + time.Until(first).Round(time.Minute).String()
		}
		if st.Server.Refused == meshpb.ReasonNodeUnknown || st.Server.Refused == meshpb.ReasonNodeReplaced || st.Server.Refused == meshpb.ReasonNodeRevoked {
			text += " → run " + shell.Command("meshctl token join --node %s --replace", st.Node) + " and save the token in the agent's token file"
		}
		r.add(client.FactFail, "%s", text)
	}
	for _, refusal := range st.Registration.Refusals {
		r.add(client.FactFail, "%s/%s is not registered: %s", refusal.Service, refusal.Instance, refusal.Reason)
	}
	if st.Registration.Error != "" {
		r.add(client.FactFail, "registration: %s", st.Registration.Error)
	}
}

func (r *report) proxies(st localapi.Status) {
	active := false
	for _, p := range st.Proxies {
		switch {
		case p.State == feed.Starting:
			continue
		case p.State != feed.Active:
			r.add(client.FactOK, "proxy %s (process %d) is draining %d open connections (time until forced close: %s)", p.Proxy, p.PID, p.Open, timeUntilClose(p))
			continue
		case p.Refused != "":
			r.add(client.FactFail, "proxy %s rejected its configuration: %s", p.Proxy, p.Refused)
		case p.Mismatch != "":
			r.add(client.FactFail, "proxy %s is out of sync: %s → meshctl proxy restart", p.Proxy, p.Mismatch)
		case st.Server.Resyncing:
			r.add(client.FactFail, "proxy %s is out of sync: the agent's state differs from the servers' state, and the agent has requested a resync", p.Proxy)
		case p.Applied != p.Wanted:
			r.add(client.FactWarn, "proxy %s is running configuration %d; %d is pending", p.Proxy, p.Applied.Revision, p.Wanted.Revision)
		case p.Program != "":
			r.add(client.FactOK, "proxy %s (%s) is running configuration %d", p.Proxy, p.Version, p.Applied.Revision)
		default:
			r.add(client.FactOK, "proxy %s is running configuration %d with %d open connections", p.Proxy, p.Applied.Revision, p.Open)
		}
		active = true
	}
	if !active && st.ProxyProgram != "" {
		r.add(client.FactFail, "%s", problems.NoProxy(st.ProxyProgram))
	} else if !active {
		r.add(client.FactFail, "no mesh-proxy is attached → systemctl status mesh-proxy")
	}
	for _, p := range st.Problems {
		r.add(client.FactWarn, "omitted from the proxy configuration: %s", p.Text())
	}
	for _, d := range st.Denied {
		source := catalog.Name{Namespace: d.Source.Namespace, Name: d.Source.Name}.Short()
		destination := catalog.WithPeer(d.Peer, catalog.Name{Namespace: d.Destination.Namespace, Name: d.Destination.Name}.Short())
		r.add(client.FactWarn, "%s is not allowed to call its upstream %s: %s → %s", source, destination, d.Reason, shell.Command("meshctl explain %s %s", source, destination))
	}
}

func (r *report) leaves(st localapi.Status) {
	for _, l := range st.Leaves {
		left := time.Until(l.NotAfter).Round(time.Minute)
		switch {
		case l.NotAfter.IsZero():
			r.add(client.FactFail, "no certificate for %s: %s", l.ID, cmp.Or(l.Error, "-"))
		case l.Alarm:
			r.add(client.FactFail, "the certificate for %s expires in %s and has not been renewed: %s", l.ID, left, cmp.Or(l.Error, "-"))
		case l.Error != "":
			r.add(client.FactWarn, "the certificate for %s expires in %s; renewal failed: %s", l.ID, left, l.Error)
		default:
			r.add(client.FactOK, "identity %s, expires in %s", l.ID, left)
		}
	}
}

func (r *report) services(st localapi.Status) {
	for _, i := range st.Instances {
		var failing []string
		for _, c := range i.Checks {
			switch {
			case c.Health == catalog.HealthPassing:
			case c.Role != "":
				failing = append(failing, fmt.Sprintf("it does not have the role %s (check %s: %s)", c.Role, c.Name, strings.TrimSpace(c.Output)))
			default:
				failing = append(failing, fmt.Sprintf("check %s: %s", c.Name, strings.TrimSpace(c.Output)))
			}
		}
		mark := client.FactOK
		if !i.Health.Usable() {
			mark = client.FactFail
		} else if i.Health != catalog.HealthPassing {
			mark = client.FactWarn
		}
		text := fmt.Sprintf("instance %s/%s is %s", i.Service, i.ID, i.Health)
		if i.Drain {
			r.add(client.FactOK, "instance %s/%s is draining", i.Service, i.ID)
			continue
		}
		if len(failing) > 0 {
			text += ": " + strings.Join(failing, "; ")
		}
		r.addInstance(mark, text, len(i.Checks))
	}
	for _, s := range st.Sources {
		if s.Rejection != "" {
			r.add(client.FactFail, "source %s is keeping its %d instances, but %s", s.Name, s.Instances, s.Rejection)
		} else if s.Error != "" {
			r.add(client.FactFail, "source %s is not responding; keeping its %d instances: %s", s.Name, s.Instances, s.Error)
		}
		for _, p := range s.Problems {
			r.add(client.FactFail, "%s", p)
		}
	}
	if st.FolderError != "" {
		r.add(client.FactFail, "cannot read the services directory: %s", st.FolderError)
	}
	for _, f := range st.Files {
		for _, w := range f.Warnings {
			r.add(client.FactWarn, "%s", w)
		}
		kept := "no services from this file are loaded"
		if len(f.Services) > 0 {
			kept = "the last valid version remains in effect"
		}
		for _, p := range f.Problems {
			r.add(client.FactFail, "%s; %s", p, kept)
		}
	}
}
