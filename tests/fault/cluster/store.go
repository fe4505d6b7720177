package cluster

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// Store is a real etcd or Consul of three members.
type Store struct {
	Kind    string
	Members []*StoreMember
	// Block is its part of server.hcl.
	Block string
}

// StoreMember is a member of a Store, on a host of its own.
type StoreMember struct {
	*machines.Host
	Process *machines.Process

	command []string
}

// Start starts the member's process and waits for nothing.
func (m *StoreMember) Start() { m.Process = m.Host.Start("store", m.command[0], m.command[1:]...) }

// AddStore starts a store on the cluster's network, and waits until it has a leader.
func (c *Cluster) AddStore(kind string) *Store {
	c.t.Helper()
	if kind == stores.Consul {
		stores.RequireConsul(c.t, c.plan.Faulty)
	}
	s := &Store{Kind: kind}
	var hosts []string
	for i := range 3 {
		m := &StoreMember{Host: c.Net.Host(c.t, fmt.Sprint(kind[:1], i+1))}
		s.Members, hosts = append(s.Members, m), append(hosts, m.Address)
	}
	for _, m := range s.Members {
		m.command = stores.Command(kind, m.Path("data"), m.Address, hosts)
		m.Start()
	}
	s.Block = stores.Block(kind, hosts)
	s.Leader()
	return s
}

// Leader waits until all members answer, and exactly one says that it leads.
func (s *Store) Leader() *StoreMember {
	var leaders []*StoreMember
	check.Within(s.Members[0].T, check.Timeout, s.Kind+" has a leader", func() string {
		leaders = nil
		for _, m := range s.Members {
			path, sign := "/metrics", "\netcd_server_is_leader 1"
			if s.Kind == stores.Consul {
				path, sign = "/v1/status/leader", `"`+m.Address+":"
			}
			answer, err := (&http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}).Get(stores.URL(s.Kind, m.Address) + path)
			if err != nil {
				return err.Error()
			}
			text, _ := io.ReadAll(answer.Body) // else it lacks the sign
			_ = answer.Body.Close()
			if strings.Contains(string(text), sign) {
				leaders = append(leaders, m)
			}
		}
		if len(leaders) != 1 {
			return fmt.Sprint(len(leaders), " lead")
		}
		return ""
	})
	return leaders[0]
}

// Hosts are those of the members, but for some.
func (s *Store) Hosts(but ...*StoreMember) []*machines.Host {
	var out []*machines.Host
	for _, m := range s.Members {
		if !slices.Contains(but, m) {
			out = append(out, m.Host)
		}
	}
	return out
}

// SetConfig replaces the Plan's Config for the calls of Configure that follow.
func (c *Cluster) SetConfig(text string) { c.plan.Config = text }

// lockHolder waits until a server says of itself that it leads in the external store.
func (c *Cluster) lockHolder() (leader *Server) {
	c.t.Helper()
	check.Within(c.t, check.Timeout, "a server leads", func() string {
		for _, leader = range c.Servers {
			status, _ := leader.API().Status(c.t.Context()) // else it has no members
			for _, m := range status.Members {
				if m.Leader && m.Name == leader.Name {
					return ""
				}
			}
		}
		return "none does"
	})
	return leader
}
