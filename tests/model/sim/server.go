package sim

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/store/raftdisk"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/simnet"
)

// peerSilenceTimeout is the TCP_USER_TIMEOUT that servers set on real connections to each other.
const peerSilenceTimeout = 2 * time.Second

// Server is a machine that runs meshd server.
type Server struct {
	// Config is used by the next Start.
	Config server.Config
	Net    *simnet.Host
	// API is a client of the admin socket. Its calls need Mesh.Context.
	API *client.Client

	mesh    *Mesh
	process *process
	started <-chan struct{}
}

// AddServers configures a cluster without starting it. Each server has its own copy of the cluster key. Call it only once.
func (m *Mesh) AddServers(count int) {
	key := ca.GenerateClusterKey()

	var ips []string
	for i := range count {
		ips = append(ips, fmt.Sprintf("10.0.0.%d", i+1))
	}

	for i, ip := range ips {
		name := fmt.Sprintf("server-%d", i+1)
		dir := m.machineDir(name)
		config := server.Config{
			TrustDomain:     TrustDomain,
			Name:            name,
			DataDir:         dir,
			AdminSocket:     filepath.Join(dir, "admin.sock"),
			ClusterKeyFile:  filepath.Join(dir, "cluster.key"),
			Advertise:       ip,
			BootstrapExpect: count,
			RetryJoin:       ips,
			LogSegmentBytes: raftdisk.MinSegment,
		}
		if testing.Short() {
			// At the default interval, an idle Raft cluster takes 40% of a simulation's CPU time.
			config.CommitInterval = 100 * time.Millisecond
		}

		check.NoError(m.t, ca.WriteClusterKey(config.ClusterKeyFile, key))

		api := check.Must(client.New(client.Config{Address: "unix://" + config.AdminSocket}))
		m.Servers = append(m.Servers, &Server{Config: config, Net: m.Network.Host(ip), API: api, mesh: m})
	}
}

// StartServers starts the servers that aren't running, and waits until all are serving.
func (m *Mesh) StartServers() {
	m.t.Helper()

	for _, s := range m.Servers {
		s.Start()
	}

	for _, s := range m.Servers {
		s.AwaitStarted()
	}
}

// StopServers stops all servers, one after another.
func (m *Mesh) StopServers() {
	for _, s := range m.Servers {
		s.Stop()
	}
}

// String returns the server's name.
func (s *Server) String() string { return s.Config.Name }

// Running reports whether the server's process is running.
func (s *Server) Running() bool { return s.process.running() }

// Start starts the server unless it is running, and doesn't wait for it. The test fails if the server exits with an error.
func (s *Server) Start() {
	if s.Running() {
		return
	}

	s.mesh.Logf("start %s", s)
	s.Net.PowerOn()

	peerListener := check.Must(s.Net.Listen(server.DefaultPeerPort))
	peerListener.SetSilenceTimeout(peerSilenceTimeout)

	config := s.Config
	config.Listener = check.Must(s.Net.Listen(server.DefaultPort))
	config.PeerListener = peerListener
	config.PeerDialer = s.Net
	config.ListenAdmin = func() (net.Listener, error) { return s.Net.ListenUnix(config.AdminSocket) }

	instance, err := server.New(config, s.mesh.history.logger(config.Name))
	check.NoError(s.mesh.t, err)

	s.started = instance.Started()
	s.process = startProcess(func(ctx context.Context) {
		if err := instance.Run(ctx); err != nil {
			s.mesh.t.Errorf("%s exited: %v", config.Name, err)
		}
	})
}

// AwaitStarted waits until the server is serving.
func (s *Server) AwaitStarted() {
	s.mesh.t.Helper()

	select {
	case <-s.started:
	case <-time.After(time.Minute):
		s.mesh.t.Fatalf("%s is not serving after a minute", s)
	}
}

// Stop shuts the server down gracefully.
func (s *Server) Stop() {
	s.mesh.Logf("stop %s", s)
	s.process.stop()
}

// PowerOff stops the server without notice to any other machine. Its disk keeps every write.
func (s *Server) PowerOff() {
	s.mesh.Logf("power off %s", s)
	s.Net.PowerOff()
	s.process.stop()
}

// SaveDisk takes an image of the server's disk, and returns a function that reverts to it. The server must be stopped for both.
func (s *Server) SaveDisk() (revert func()) {
	s.mesh.Logf("take a disk image of %s", s)

	image := s.Config.DataDir + ".image"
	check.NoError(s.mesh.t, copyDir(image, s.Config.DataDir))

	return func() {
		s.mesh.Logf("revert %s to its disk image", s)
		check.NoError(s.mesh.t, copyDir(s.Config.DataDir, image))
	}
}

// Log returns everything that the server has logged, across restarts.
func (s *Server) Log() string { return s.mesh.history.text(s.Config.Name) }
