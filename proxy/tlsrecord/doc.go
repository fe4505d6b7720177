// Package tlsrecord is the record layer of TLS 1.3 (RFC 8446 section 5), for connections between proxies and to gateways.
//
// crypto/tls does the handshake, with all its checks. This package takes over the keys and does the
// rest, because crypto/tls allocates per record, and keeps buffers and the whole handshake for as long
// as a connection lives. A [Conn] doesn't allocate for data, and holds no buffer while it waits.
// proxy/DESIGN.md has the figures, docs/adr/0005 the reasons.
package tlsrecord
