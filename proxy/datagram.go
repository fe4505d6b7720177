package proxy

// The kinds of listeners whose sockets are UDP.
const (
	// ListenDatagram takes the datagrams of one local service to one destination.
	ListenDatagram ListenerKind = "datagram"
	// ListenCapturedDatagram is ListenCaptured for the datagrams that TPROXY has diverted.
	ListenCapturedDatagram ListenerKind = "captured-datagram"
	// ListenDelivery is the socket by which a proxy exchanges datagrams with the applications of
	// another network, see Inbound.Seeds. It takes only answers, on loopback.
	ListenDelivery ListenerKind = "delivery"
)

// Datagrams reports whether the socket of such a listener is UDP.
func (k ListenerKind) Datagrams() bool {
	return k == ListenDatagram || k == ListenCapturedDatagram || k == ListenDelivery
}
