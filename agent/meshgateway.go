package agent

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/proxy/feed"
)

// activeProxies returns the process IDs of the proxies that accept new connections.
func (h *host) activeProxies() string {
	var all []string
	for _, s := range h.feed.Status() {
		if s.Proxy == h.cfg.Proxy.ID && s.State == feed.Active {
			all = append(all, strconv.Itoa(s.PID))
		}
	}
	slices.Sort(all)
	return strings.Join(all, ",")
}

// withProxies returns a service with peers.ProxyMeta set if it is a mesh gateway.
func (h *host) withProxies(s source.Service) source.Service {
	if d := &s.Definition; d.MeshGateway != nil {
		d.Meta = maps.Collect(maps.All(d.Meta))
		d.Meta[peers.ProxyMeta] = h.activeProxies()
	}

	return s
}

// announceProxies returns a function that re-registers mesh gateways when their proxy is replaced.
func (h *host) announceProxies() func(context.Context) {
	var last string
	return func(context.Context) {
		now := h.activeProxies()
		if now != last && slices.ContainsFunc(h.services.Definitions(), func(d catalog.Definition) bool { return d.MeshGateway != nil }) {
			h.reregister.Announce()
		}
		last = now
	}
}
