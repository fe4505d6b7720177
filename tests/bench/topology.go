package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/bench/load"
)

// topology is how a row's services differ from the default, in which all instances share the backend's port.
type topology struct {
	// instances gives the HTTP/1.1 service this many instances, each with its own application port.
	instances int
	// redis makes the TCP service a single Redis server.
	redis bool
	// firstContact turns the spare clusters into TCP services, so that each turn can call a new one.
	firstContact bool
	// multiplex makes mesh-proxy multiplex TCP sessions.
	multiplex bool
	// oneInstance gives the TCP service a single instance.
	oneInstance bool
	// rsa gives gateways an RSA certificate instead of P-256.
	rsa bool
	// gatewayTickets makes gateways issue session tickets, and requires their clients to resume.
	gatewayTickets bool
	// shedLoad tunes HAProxy and Envoy for overload.
	shedLoad bool
	// sessions raises their connection limits to allow this many idle sessions.
	sessions int
}

// configure returns change, followed by the topology's own changes to a plan.
func (t topology) configure(change func(*proxy.Config)) func(*proxy.Config) {
	return func(plan *proxy.Config) {
		change(plan)

		for i := range plan.Clusters {
			plan.Clusters[i].MultiplexSessions = t.multiplex
		}

		for i := range plan.Inbounds {
			plan.Inbounds[i].MultiplexSessions = t.multiplex
		}
	}
}

// servedClusters returns how many of the clusters the destination's proxy serves.
func (t topology) servedClusters() int {
	if t.firstContact {
		return clusters
	}
	return firstSpareCluster
}

// model returns the cluster whose protocol and instances a cluster has. Only spare clusters copy another.
func (t topology) model(cluster int) int {
	switch {
	case cluster < firstSpareCluster:
		return cluster
	case t.firstContact:
		return streamCluster
	default:
		return httpCluster
	}
}

func (t topology) protocol(cluster int) catalog.Protocol {
	switch t.model(cluster) {
	case streamCluster:
		return catalog.ProtocolTCP
	case http2Cluster:
		return catalog.ProtocolHTTP2
	default:
		return catalog.ProtocolHTTP
	}
}

// applications returns the application's address for each instance of a cluster.
func (f *field) applications(cluster int) []string {
	switch {
	case cluster == httpCluster && f.topology.instances > 0:
		return f.instances
	case cluster == streamCluster && f.topology.redis:
		return []string{f.redis}
	case cluster == streamCluster && f.topology.oneInstance:
		return []string{f.backend}
	case cluster == http2Cluster:
		return slices.Repeat([]string{f.backend2}, endpoints)
	default:
		return slices.Repeat([]string{f.backend}, endpoints)
	}
}

// frontend is a listener of a peer's destination proxy. It has a port for each instance that shares the application.
type frontend struct {
	name        string
	cluster     int
	application string
	ports       int
}

// frontends returns the listeners that HAProxy and Envoy need at the destination.
func (f *field) frontends() []frontend {
	var out []frontend
	for cluster := range firstSpareCluster {
		applications := f.applications(cluster)
		for i, application := range applications {
			if i > 0 && application == applications[i-1] {
				out[len(out)-1].ports++
				continue
			}

			name := clusterName(cluster) + "-" + instance(i)
			out = append(out, frontend{name: name, cluster: cluster, application: application, ports: 1})
		}
	}
	return out
}

// endpointsOf returns a cluster's endpoints, given the addresses of the frontends by cluster.
func (f *field) endpointsOf(cluster int, frontends map[int][]string) []string {
	return frontends[f.topology.model(cluster)][:len(f.applications(cluster))]
}

// busiestInstance runs work, and returns the requests of the busiest instance divided by the mean.
func (f *field) busiestInstance(ctx context.Context, work func() error) (float64, error) {
	if _, err := f.takeRequestCounts(ctx); err != nil {
		return 0, err
	}
	if err := work(); err != nil {
		return 0, err
	}
	requests, err := f.takeRequestCounts(ctx)
	if err != nil {
		return 0, err
	}

	total := 0
	for _, n := range requests {
		total += n
	}
	if total == 0 {
		return 0, errors.New("no request reached an instance's port")
	}
	return float64(slices.Max(requests)*len(requests)) / float64(total), nil
}

// takeRequestCounts returns how many requests each instance has received since the last call.
func (f *field) takeRequestCounts(ctx context.Context) ([]int, error) {
	_, body, err := get(ctx, "http://"+f.backend+load.CountsPath)
	if err != nil {
		return nil, fmt.Errorf("fetch the backend's request counts: %w", err)
	}

	var requests []int
	err = json.Unmarshal([]byte(body), &requests)
	return requests, err
}
