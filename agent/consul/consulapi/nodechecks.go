package consulapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

const (
	// nodeChecksFile persists the node checks and their results.
	nodeChecksFile = "consul-api-node.json"
	maxNodeChecks  = 64
	// nodeKey is the node's name in its check.Group.
	nodeKey = "node"
	// FileNodeChecks is the name, in the host's check.Group, of the node checks from service files. They run there,
	// because they must also apply on a host without this API.
	FileNodeChecks = "node"
	// nodeCheckPrefix marks a node check in an instance's status. The instance's own checks can't have a slash in their names.
	nodeCheckPrefix = "node/"
)

// NodeChecks runs the checks that were registered without a service. As in Consul, they count toward the health of every instance on
// the node. It is safe for concurrent use.
type NodeChecks struct {
	host  *Host
	group *check.Group

	mu     sync.Mutex
	checks []consul.Check // replaced, never modified
}

// savedNodeChecks is the content of nodeChecksFile.
type savedNodeChecks struct {
	Checks []consul.Check
	States map[string][]check.State
}

// load restores the previous process's node checks. Call it first.
func (n *NodeChecks) load() {
	var kept savedNodeChecks
	data, err := n.host.Dir.Read(nodeChecksFile)
	if err == nil {
		err = json.Unmarshal(data, &kept)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		kept = savedNodeChecks{}
		n.host.Log.Error("ignoring the saved node checks; they must be registered again", slog.Any("error", err))
	}
	n.group = check.New(check.Config{Log: n.host.Log, Earlier: kept.States, Dial: n.dial, GuardHop: n.guardHop})
	n.apply(kept.Checks)
}

// dial refuses the ports that services protect, because the kernel lets the agent through.
func (n *NodeChecks) dial(ctx context.Context, network, address string) (net.Conn, error) {
	host, port := splitAddress(address)
	target := source.Service{Definition: catalog.Definition{External: host, Port: uint16(port), Protocol: catalog.Protocol(network)}} //nolint:gosec // a port
	for _, one := range n.host.Services().Snapshot().Services {
		if target.LeadsTo(one) != 0 {
			return nil, fmt.Errorf("port %d is protected by service %s", port, one.Definition.Ref().Short())
		}
	}
	return new(net.Dialer).DialContext(ctx, network, address)
}

func (n *NodeChecks) guardHop(_ string, hop check.Hop) error {
	return source.Service{}.GuardHop(hop, n.host.Services().Snapshot().Services)
}

// apply starts running the given checks. n.mu is held.
func (n *NodeChecks) apply(checks []consul.Check) {
	var runs []catalog.Check
	for _, c := range checks {
		runs = append(runs, c.Runs())
	}
	n.checks = checks
	n.group.Set(nodeKey, check.Instance{Checks: runs, Redirects: redirectsOf(checks)})
}

// save writes the given checks and the current results to disk. n.mu is held.
func (n *NodeChecks) save(checks []consul.Check) error {
	data, err := json.Marshal(savedNodeChecks{checks, n.group.All()})
	if err != nil {
		return err
	}
	return n.host.Dir.Write(nodeChecksFile, data)
}

// run runs the checks, and saves and announces their results, until ctx is done.
func (n *NodeChecks) run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { _ = n.group.Run(ctx) })
	_ = changes.Follow(func(ctx context.Context) {
		n.host.Reregister()
		n.mu.Lock()
		defer n.mu.Unlock()
		if len(n.checks) == 0 {
			return
		}
		if err := n.save(n.checks); err != nil {
			n.host.Log.ErrorContext(ctx, "cannot save the results of node checks to disk", slog.Any("error", err))
		}
	}, n.group.Changed)(ctx)
}

// announceNodeChecks wakes the queries about this node when its checks change, until ctx is done. The mirrors learn of
// them only through the node's instances, and there may be none.
func announceNodeChecks(ctx context.Context, s *Server) {
	var known []check.State

	same := func(a, b check.State) bool { return a.Name == b.Name && a.Health == b.Health && a.Reason == b.Reason }

	_ = changes.Follow(func(context.Context) {
		current := NodeStates(s.host.Checks, s.NodeChecks)
		if slices.EqualFunc(known, current, same) {
			return
		}

		known = current

		for _, m := range allMirrors(s) {
			m.mu.Lock()
			m.touch(m.clock.next(), topicsAboutNode(s.host.Node)...)
			m.mu.Unlock()
		}
	}, s.host.Checks.Changed, s.NodeChecks.group.Changed)(ctx)
}

// registered returns the checks that were registered through the API and their states, in the same order. A nil
// NodeChecks has none.
func (n *NodeChecks) registered() ([]consul.Check, []check.State) {
	if n == nil {
		return nil, nil
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.checks) == 0 {
		return nil, nil
	}
	return n.checks, n.group.States(nodeKey)
}

// all is like registered, but includes the checks from service files.
func (n *NodeChecks) all() ([]consul.Check, []check.State) { return withFileChecks(n.host.Checks, n) }

// withFileChecks returns the node checks in n, which may be nil, followed by those in the host's group.
func withFileChecks(host *check.Group, n *NodeChecks) ([]consul.Check, []check.State) {
	checks, states := n.registered()
	checks = slices.Clip(checks)

	for _, state := range host.States(FileNodeChecks) {
		checks = append(checks, consul.Check{ID: state.Name, Name: state.Name, Type: string(state.Kind)})
		states = append(states, state)
	}

	return checks, states
}

// NodeStates returns the states to add to the status of each instance. n is nil on a host without this API.
func NodeStates(host *check.Group, n *NodeChecks) (all []check.State) {
	checks, states := withFileChecks(host, n)
	for i, state := range states {
		state.Name = fmt.Sprintf("%s%.128s", nodeCheckPrefix, checks[i].ID)
		if checks[i].Type == maintenanceType {
			state.Reason = fmt.Sprintf("%.1000s", checks[i].Notes) // the reason can change while the status stays critical
		}
		all = append(all, state)
	}
	return all
}

// visible returns the checks if the caller may read the node or change them.
func (n *NodeChecks) visible(c *call) (all api.HealthChecks) {
	checks, states := n.all()
	if len(checks) == 0 || !c.who.may(catalog.VerbRead, client.KindNode, catalog.Name{Name: n.host.Node}) && mayFailNode(c) != nil {
		return nil
	}
	for i, own := range checks {
		all = append(all, &api.HealthCheck{
			Node: n.host.Node, CheckID: own.ID, Name: own.Name, Notes: own.Notes, Type: own.Listed().Type, ServiceTags: []string{},
			Status: statusOf(states[i].Health), Output: states[i].Output,
		})
	}
	return all
}

// mayFailNode checks the permission to change node checks, which can take every instance on the node out of service.
func mayFailNode(c *call) error {
	if c.who.may(catalog.VerbWrite, client.KindInstance, catalog.Name{Namespace: "*", Name: "*"}) {
		return nil
	}
	return denied("a node check affects every instance on the node, so the token needs write access to all instances: add a ServiceID to check one service")
}

func (n *NodeChecks) find(id string) (consul.Check, bool) {
	checks, _ := n.registered()
	at := slices.IndexFunc(checks, func(c consul.Check) bool { return c.ID == id })
	if at < 0 {
		return consul.Check{}, false
	}
	return checks[at], true
}

// replace removes the check with an ID, and adds the given checks.
func (n *NodeChecks) replace(c *call, id string, add ...consul.Check) error {
	if err := mayFailNode(c); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	checks := append(slices.DeleteFunc(slices.Clone(n.checks), func(c consul.Check) bool { return c.ID == id }), add...)
	if len(checks) > maxNodeChecks && id != api.NodeMaint {
		return fail(http.StatusBadRequest, "Invalid check: too many node checks (the limit is %d)", maxNodeChecks)
	}
	if err := n.save(checks); err != nil {
		return err
	}
	n.apply(checks)
	for _, one := range add {
		n.group.Assume(nodeKey, one.Check.Name, one.Status)
	}
	n.host.Reregister()
	return nil
}

// report records the result of a TTL check.
func (n *NodeChecks) report(c *call, own consul.Check, health catalog.Health, output string) error {
	if err := mayFailNode(c); err != nil {
		return err
	}
	if own.Type != "" {
		return notTTL(own.ID)
	}
	changed := n.group.Changed()
	if err := n.group.Report(nodeKey, own.Check.Name, health, output); err != nil {
		return fail(http.StatusBadRequest, "%v", err)
	}
	select {
	case <-changed:
		n.host.Reregister() // run does that too, but possibly after the client's next consistent read
	default:
	}
	if name := n.nameInFiles(own.ID); name != "" { // the application has registered an imported check again
		_ = n.host.Checks.Report(FileNodeChecks, name, health, output) // it may be of another type
	}
	return nil
}

// nameInFiles returns the name of the node check in a service file that has an ID, or "".
func (n *NodeChecks) nameInFiles(id string) string {
	for _, state := range n.host.Checks.States(FileNodeChecks) {
		if state.Name == id || state.Name == consul.CheckName(id) {
			return state.Name
		}
	}

	return ""
}

// reportImported records the result of a TTL node check from a service file, and of the copies that release 0.7.0
// imported into each service.
func (n *NodeChecks) reportImported(c *call, index *hostIndex, id string, health catalog.Health, output string) error {
	copies := map[string]string{} // names by instance
	if name := n.nameInFiles(id); name != "" {
		copies[FileNodeChecks] = name
	}
	for _, s := range index.find(handle{kind: byNodeCheckCopy}) {
		name := consul.NodeCheckName(id, s.Definition)
		if s.Lasting && slices.ContainsFunc(s.Definition.Checks, func(k catalog.Check) bool { return k.Name == name }) {
			copies[s.key] = name
		}
	}
	if len(copies) == 0 {
		return unknownCheck(id)
	}
	if err := mayFailNode(c); err != nil {
		return err
	}
	for key, name := range copies {
		if err := n.host.Checks.Report(key, name, health, output); err != nil {
			return fail(http.StatusBadRequest, "%v", err)
		}
	}
	return nil
}

// nodeChecks returns the node checks in the instance's status.
func (i *instance) nodeChecks() (all api.HealthChecks) {
	for _, c := range i.status.Checks {
		if id, is := strings.CutPrefix(c.Name, nodeCheckPrefix); is {
			all = append(all, &api.HealthCheck{Node: i.Node, CheckID: id, Name: id, Status: statusOf(c.Health), Output: c.Output, ServiceTags: []string{}})

			if id == api.NodeMaint {
				added := all[len(all)-1]
				added.Name = nodeMaintenanceTitle
				added.Type = maintenanceType
				added.Notes = c.Output
			}
		}
	}
	return all
}
