// Package feed implements the protocol between a host's agent (Server) and mesh-proxy (Client). It delivers the plan to the proxy over
// a Unix socket, and reports the proxy's status back.
//
// Plans, keys and listening sockets are sent separately, and only the changed parts of a plan are sent. Sockets are passed as file
// descriptors (SCM_RIGHTS), so connections in the accept queue survive a restart of either side. The server always sends the latest
// plan: it waits for the proxy to respond, then sends all changes made in the meantime as a single update. If the proxy rejects a
// plan, it keeps the last good one, and the server's status reports the reason.
//
// A server can feed several proxies, identified by ID, and several processes of one proxy, identified by session. During a restart,
// the old process keeps receiving plans while it drains, because it must still enforce them.
//
// The client saves the last good plan and its keys in a DiskCache, and starts from them if the agent is unavailable.
//
// The agent can query a proxy about its traffic; see Server.Ask. Responses never delay a plan: the agent reads them as they arrive,
// and the proxy drops records that don't fit in its queue.
//
// # Wire format
//
// A frame consists of a length (4 bytes, big-endian, at most MaxFrame) followed by a JSON object with exactly one member; see Frame.
// Only a plan with one large part may be longer; see MaxPart.
// Unknown members are ignored. File descriptors are attached to the "sockets" frame that lists them, in the same order.
package feed
