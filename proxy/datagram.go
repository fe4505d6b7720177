package proxy

// The kinds of listeners whose sockets are UDP.
const (
	// ListenDatagram takes the datagrams of one local service to one destination. If it has
	// Workloads, it takes only theirs.
	ListenDatagram ListenerKind = "datagram"
	// ListenDelivery is the socket by which a proxy exchanges datagrams with the applications of
	// another network, see Inbound.Seeds. Only that network's loopback reaches it.
	ListenDelivery ListenerKind = "delivery"
)

// Datagrams reports whether the socket of such a listener is UDP.
func (k ListenerKind) Datagrams() bool { return k == ListenDatagram || k == ListenDelivery }
