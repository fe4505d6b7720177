// Package meshpb defines the wire protocols between agents and servers (mesh.proto) and among servers (peer.proto). It contains the
// generated code, plus the few constants and helpers that both ends must share.
package meshpb

// ServerName is the SNI name that selects gRPC on port 7400. Any other name, or none, reaches the HTTP API. The port is shared because each
// port between hosts and servers needs its own firewall rule. It is split after the handshake because grpc-go has no keep-alive behind an
// http.Handler.
const ServerName = "grpc.meshd"

// MaxMessage is the largest message, in bytes, that servers accept. A Batch can be larger, because it is
// a single message so that it can be applied atomically. An agent must raise gRPC's 4 MiB limit (grpc.MaxCallRecvMsgSize).
const MaxMessage = 64 << 20

// MaxItem is the maximum size of an Item's JSON, in bytes. An agent closes a stream that contains a larger one.
const MaxItem = 1 << 20

// TooLarge is sent instead of an item that is assembled from many resources and exceeds MaxItem. No agent can parse it as that item, so
// everything that depends on the item is denied.
const TooLarge = `"too large"`

// Window is the HTTP/2 flow control window between an agent and a server, in both directions. To size it dynamically, gRPC follows nearly
// every message with a ping and its ack, which triples the packets for a change that goes to many agents.
const Window = 1 << 20
