package consulkv

import "time"

// SelectFirstServer replaces the random choice of a server.
func (f *Forwarder) SelectFirstServer() {
	if servers, ok := f.clients.(*failover); ok {
		servers.current.Store(newSelection(0, time.Time{}))
	}
}
