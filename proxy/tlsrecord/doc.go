// Package tlsrecord implements the TLS 1.3 record layer (RFC 8446 section 5) for connections between proxies and to gateways.
//
// crypto/tls performs the handshake, including all verification. This package then takes over the traffic keys, because crypto/tls
// allocates for every record and retains its buffers and handshake state for the life of the connection. A [Conn] doesn't allocate for
// data, and holds no buffer while idle. See proxy/DESIGN.md for the rationale.
package tlsrecord
