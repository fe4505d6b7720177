package proxy

import "github.com/meshd/meshd/ca/spiffe"

// Relay describes an external destination that the agent connects to with the caller's credentials, such as a Consul sidecar.
type Relay struct {
	// Socket is the path of the agent's Unix socket.
	Socket string `json:"socket"`
	// Address is the destination's host:port, and Service is the name that it must prove.
	Address string `json:"address"`
	Service string `json:"service"`
}

// RelayRequest is the line of JSON that starts a connection to Relay.Socket. The agent responds with one line, which is empty
// if it has connected, and is the error otherwise.
type RelayRequest struct {
	Relay
	Caller spiffe.ID `json:"caller"`
	// ALPN is empty for a TCP session.
	ALPN string `json:"alpn,omitempty"`
}
