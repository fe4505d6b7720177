package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

const (
	parallelWrites = 32
	// maxTransaction is the most operations that Consul accepts in one transaction.
	maxTransaction = 64
)

type object = map[string]any

// startConsul starts one process that is both server and agent, with its data on disk, and gives it the same catalog as the mesh.
func (w *world) startConsul(ctx context.Context) error {
	var services []object
	for i := range w.localServices() {
		services = append(services, object{
			"name": w.service(i), "id": fmt.Sprint("local-", i), "address": localAddress(i), "port": 8080,
			"meta": object{"version": "2.0.0"}, "check": object{"ttl": "24h", "status": "passing"},
		})
	}
	config, err := json.Marshal(object{
		"server": true, "bootstrap": true, "node_name": "measured", "bind_addr": "127.0.0.1", "data_dir": w.path("data"), "log_level": "info",
		"ports": object{"dns": 7453}, "connect": object{"enabled": true}, "performance": object{"raft_multiplier": 1}, "services": services,
	})
	if err := errors.Join(err, writeFile("consul.json", config)); err != nil {
		return err
	}

	args := consulcmd.Program{Version: consulcmd.Packaged}.AgentArgs("-config-file", "consul.json")
	if _, err := w.meter.start(roleServer, "consul.log", filepath.Join(w.Bin, "consul"), args...); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()

	return sequence{
		eventually{consul("GET /v1/status/leader", "127.0.0.1")},
		action((*world).fillConsulCatalog),
		registerApp(),
		slowly{action((*world).consulHostIsSynced)},
	}.run(ctx, w)
}

// consulHostIsSynced checks that the catalog has all services of Consul's own node.
func (w *world) consulHostIsSynced(ctx context.Context) error {
	out, _, err := w.askConsul(ctx, "GET /v1/catalog/node/measured", nil)
	if err != nil {
		return err
	}

	var node struct{ Services map[string]json.RawMessage }
	if err := json.Unmarshal(out, &node); err != nil {
		return err
	}
	if want := w.localServices() + len([]string{"app", "consul"}); len(node.Services) != want {
		return fmt.Errorf("the catalog has %d of the node's %d services", len(node.Services), want)
	}

	return nil
}

// askConsul returns the response to a request, and its index. It is safe for concurrent use.
func (w *world) askConsul(ctx context.Context, line string, value any) (out []byte, index string, err error) {
	var body []byte
	if value != nil {
		if body, err = json.Marshal(value); err != nil {
			return nil, "", err
		}
	}

	response, err := w.send(ctx, consulAPI, line, body)
	if err != nil {
		return nil, "", err
	}
	out, err = io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s: %s", line, response.Status, excerpt(out))
	}

	return out, response.Header.Get("X-Consul-Index"), errors.Join(err, response.Body.Close())
}

func (w *world) fillConsulCatalog(ctx context.Context) error {
	var operations []object
	for host := range hosts {
		instances := w.instancesOn(host)
		operations = append(operations, nodeOperations(instances[0].Node, host)...)
		for _, instance := range instances {
			operations = append(operations, registerOperations(instance)...)
		}
	}

	for transaction := range slices.Chunk(operations, maxTransaction) {
		if _, _, err := w.askConsul(ctx, "PUT /v1/txn", transaction); err != nil {
			return err
		}
	}

	return nil
}

// nodeOperations add a node with the ID, the addresses and the check that an agent would give it, and that meshd lists. The check has
// another ID, because Consul removes a node that has a serfHealth check but isn't a gossip member.
func nodeOperations(name string, host int) []object {
	address := fmt.Sprint("10.0.0.", host)
	node := object{
		"ID": fmt.Sprintf("00000000-0000-4000-8000-%012d", host), "Node": name, "Address": address,
		"TaggedAddresses": object{"lan": address, "lan_ipv4": address, "wan": address, "wan_ipv4": address},
	}
	check := object{"Node": name, "CheckID": "nodeHealth", "Name": "Serf Health Status", "Status": "passing", "Output": "Agent alive and reachable"}

	return []object{{"Node": object{"Verb": "set", "Node": node}}, {"Check": object{"Verb": "set", "Check": check}}}
}

// registerOperations add an instance with the same tags, metadata and check as in package agents.
func registerOperations(i agents.Instance) []object {
	service := object{
		"ID": i.ID, "Service": i.Service, "Port": 8080, "Tags": []string{"v1", "zone-a"},
		"Meta": object{"version": "1.2.3", "commit": "0f1e2d3c4b5a69788796a5b4c3d2e1f0"},
	}
	check := object{"Node": i.Node, "CheckID": "service:" + i.ID, "Name": "http", "Status": "passing", "Output": "200 OK", "ServiceID": i.ID}

	return []object{
		{"Service": object{"Verb": "set", "Node": i.Node, "Service": service}},
		{"Check": object{"Verb": "set", "Check": check}},
	}
}

func (w *world) replaceConsulInstance(ctx context.Context) error {
	next := agents.Instance{Node: w.vars["node"], Service: w.vars["replaced"], ID: w.expand("$replacedID-$n")}
	previous := cmp.Or(w.vars["replacement"], w.vars["replacedID"])
	w.vars["replacement"] = next.ID

	deregister := object{"Service": object{"Verb": "delete", "Node": next.Node, "Service": object{"ID": previous, "Service": next.Service}}}
	_, _, err := w.askConsul(ctx, "PUT /v1/txn", append(registerOperations(next), deregister))

	return err
}

// fillConsulIntentions gives Consul the mesh's intentions, unless it has them.
func (w *world) fillConsulIntentions(ctx context.Context) error {
	if !w.Consul || w.hasIntentions {
		return nil
	}
	w.hasIntentions = true

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelWrites)
	for i := range perService * w.services() {
		group.Go(func() error {
			intention := object{"SourceName": w.service(i), "DestinationName": w.callee(i, i/w.services()), "Action": "allow"}
			_, _, err := w.askConsul(ctx, "POST /v1/connect/intentions", intention)
			return err
		})
	}

	return group.Wait()
}

// A watcher repeats a blocking query, as consul-template does.
type watcher struct {
	stop context.CancelFunc
	// latest is the last response, and failure is why the watcher stopped.
	latest  atomic.Pointer[[]byte]
	failure atomic.Pointer[error]
}

// watch returns a step that starts the world's watcher.
func watch(path string) action {
	return func(w *world, ctx context.Context) error {
		line := "GET " + w.expand(path)
		out, index, err := w.askConsul(ctx, line, nil)
		if err != nil {
			return err
		}

		ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
		started := &watcher{stop: stop}
		started.latest.Store(&out)
		w.watcher = started

		go func() {
			for {
				out, next, err := w.askConsul(ctx, line+"?index="+index, nil)
				if err != nil {
					started.failure.Store(&err)
					return
				}
				started.latest.Store(&out)
				index = next
			}
		}()

		return nil
	}
}

// watcherSees returns a step that verifies the watcher's last response.
func watcherSees(want string) action {
	return func(w *world, _ context.Context) error {
		if err := w.watcher.failure.Load(); err != nil {
			return *err
		}
		return w.match(consul("the blocking query", ""), want, *w.watcher.latest.Load())
	}
}

func (w *world) stopWatcher(context.Context) error {
	if w.watcher != nil {
		w.watcher.stop()
	}
	return nil
}
