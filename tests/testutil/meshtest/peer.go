package meshtest

import (
	"cmp"
	"os"
	"path/filepath"

	"github.com/meshd/meshd/tests/testutil/check"
)

// StartNeighbor starts another mesh on the same network, and doesn't peer the two. It ignores the network settings in config.
// The servers' names start with name. The hosts of both meshes need different names.
func (m *Mesh) StartNeighbor(name string, config Config) *Mesh {
	m.t.Helper()

	config.Servers = max(config.Servers, 1)
	config.TrustDomain = cmp.Or(config.TrustDomain, name+"-"+m.config.TrustDomain)

	neighbor := &Mesh{t: m.t, config: config, dir: filepath.Join(m.dir, name), network: m.network, prefix: name + "-"}
	check.NoError(m.t, os.Mkdir(neighbor.dir, 0o700))
	neighbor.startServers()
	return neighbor
}

// StartPeer starts a neighbor with one server, and peers the two. m knows it by name, and it knows m as "home".
func (m *Mesh) StartPeer(name string) *Mesh {
	m.t.Helper()

	peer := m.StartNeighbor(name, Config{})
	m.Peer("home", peer, name)
	return peer
}

// Peer establishes a peering in which m, called name, connects to the other mesh, called otherName.
func (m *Mesh) Peer(name string, other *Mesh, otherName string) {
	m.t.Helper()

	token := other.Meshctl("peer", "token", name)
	m.Meshctl("peer", "join", otherName, "--token-file", m.Servers[0].Machine.Write(token, 0o600, "peer.token"))
}
