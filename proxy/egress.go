package proxy

// ListenForward is an HTTP and SOCKS5 proxy for one local service. Each call names one of
// Listener.Destinations, or a host of Config.Egress.
const ListenForward ListenerKind = "forward"

// PartEgress is one rule of Config.Egress.
const PartEgress PartKind = "egress"

// Guarded reports whether a listener with Destinations serves only its Workloads. Otherwise the
// kernel has told the callers apart: by the rules of capture, or by a network of their own.
func (l Listener) Guarded() bool {
	return !l.Via.IsValid() && (l.Network == "" || len(l.Workloads) > 0)
}

func (v *validator) egress() {
	names := map[string]bool{}
	for i, e := range v.c.Egress {
		v.unique(index("egress", i)+".name", e.Name, names)
		v.Under(index("egress", i), e.Validate())
	}
}
