package dataplane

import (
	"syscall"

	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/liveness"
)

// FailHostProbes makes the hosts behind silent links look unreachable. Call it before the first connection.
func FailHostProbes(p *Plane) {
	p.links.Liveness = liveness.NewMonitor(func(string) bool { return false })
}

func linksOf(p *Plane) (links []*link.Auth) {
	for _, d := range p.conns.dialed.All() {
		links = append(links, d.Auth)
	}

	for _, c := range p.conns.live.All() {
		auth := c.auth()
		if auth != nil {
			links = append(links, auth)
		}
	}

	return links
}

// LinkSockets returns the sockets of the links with other proxies.
func LinkSockets(p *Plane) (sockets []syscall.Conn) {
	for _, auth := range linksOf(p) {
		if socket, ok := auth.TLS.NetConn().(syscall.Conn); ok {
			sockets = append(sockets, socket)
		}
	}

	return sockets
}

// HasSilentLink reports whether any link with another proxy is silent.
func HasSilentLink(p *Plane) bool {
	for _, auth := range linksOf(p) {
		if auth.Liveness.Silent() {
			return true
		}
	}

	return false
}
