//go:build linux

package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/discover"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/cluster"
)

const (
	serverFile = configDir + "/server.hcl"
	keyFile    = configDir + "/cluster.key"
	serverUser = "meshd"
)

// ServerOptions configure a server. An empty field keeps the value in an existing server.hcl, or else the default.
type ServerOptions struct {
	TrustDomain string
	Advertise   string
}

// localServer is the server that a plan sets up.
type localServer struct {
	config server.Config
	// text is the server.hcl to write, or empty if the file exists.
	text string
	// hasState is set if the server has run before.
	hasState bool
}

// readServer inspects the server on this machine. found reports whether it has a configuration file.
func (m Machine) readServer() (s localServer, found bool, err error) {
	found, err = m.readConfig(serverFile, &s.config)
	s.hasState = m.hasServerState(s.dataDir())
	return s, found, err
}

func (m Machine) hasServerState(dataDir string) bool {
	return m.exists(filepath.Join(dataDir, "store")) || m.exists(filepath.Join(dataDir, "external-store"))
}

func (s localServer) dataDir() string { return cmp.Or(s.config.DataDir, server.DefaultDataDir) }

func (s localServer) adminSocket() string {
	return cmp.Or(s.config.AdminSocket, filepath.Join(s.dataDir(), "admin.sock"))
}

// admin returns a client for the server's admin socket.
func (m Machine) admin(s localServer) (*client.Client, error) {
	return client.New(client.Config{Address: "unix://" + m.path(s.adminSocket())})
}

// adminError strips the client's advice from a connection error. That advice is about MESH_ADDR, which setup commands ignore.
func adminError(err error) error {
	e, ok := errors.AsType[*client.Error](err)
	if !ok || e.Code != client.CodeUnreachable {
		return err
	}
	stripped := *e
	stripped.Next = ""
	return &stripped
}

// configureServer returns the existing configuration if it agrees with the options, or else a new one. join is the server to join, if any.
func (p *Plan) configureServer(o ServerOptions, join string) (localServer, error) {
	for _, other := range []Role{FirstServer, JoinedServer} {
		if other != p.role && p.journal.has(other) {
			return localServer{}, fmt.Errorf("this machine is already a server, set up by meshd %[1]s; nothing was changed: to start over, run meshd %[1]s --undo", other)
		}
	}
	s, found, err := p.machine.readServer()
	if err != nil {
		return s, err
	}
	settings := []setting{{"trust_domain", o.TrustDomain, s.config.TrustDomain}, {"advertise", o.Advertise, s.config.Advertise}}
	if found {
		return s, mismatch(serverFile, settings)
	}
	if s.hasState {
		return s, fmt.Errorf("%s contains the state of an earlier server, but %s is missing: restore that file, or move the directory out of the way", s.dataDir(), serverFile)
	}
	if join != "" && o.TrustDomain == "" {
		return s, errors.New("the mesh's trust domain is required: pass --trust-domain with the value in the other server's " + serverFile)
	}
	settings[0].want = cmp.Or(o.TrustDomain, p.machine.Name+".mesh")
	s.text = "# Written by meshd " + string(p.role) + ". The trust domain can't be changed later.\n" +
		assignments(append(settings, setting{key: "cluster_key_file", want: keyFile}))
	if join != "" {
		s.text += "retry_join = [" + strconv.Quote(join) + "]\n"
	}
	return s, manifest.DecodeConfig(serverFile, []byte(s.text), &s.config)
}

// installServer plans everything that a server needs. newKey is the cluster key to write, if there is none yet.
func (p *Plan) installServer(ctx context.Context, s localServer, newKey ca.Secret) error {
	m := p.machine
	if err := errors.Join(p.user(ctx, serverUser, serverUser, stateDir), p.dirs(configDir, stateDir)); err != nil {
		return err
	}
	units, err := p.units(ctx, serverUnit)
	if err != nil {
		return err
	}
	if !units[serverUnit].running {
		for _, port := range []uint16{cmp.Or(s.config.Port, server.DefaultPort), cmp.Or(s.config.PeerPort, server.DefaultPeerPort)} {
			if err := m.Network.Free(ctx, net.JoinHostPort(s.config.Bind, strconv.Itoa(int(port)))); err != nil {
				return fmt.Errorf("the server needs port %d: %w; stop the process that is using it", port, err)
			}
		}
	}
	if !newKey.IsZero() {
		p.file(keyFile, newKey.Reveal(), 0o600, serverUser)
	} else if s.config.ClusterKeyFile == keyFile && !units[serverUnit].running {
		if err := p.handOver(ctx, keyFile, serverUser, 0o044); err != nil {
			return err
		}
	}
	if s.text != "" {
		p.file(serverFile, []byte(s.text), 0o644, "")
	}
	if !s.hasState && s.dataDir() == server.DefaultDataDir {
		if err := p.state(server.DefaultDataDir); err != nil {
			return err
		}
	}
	if !s.hasState {
		p.claim(entry{Kind: kindMember, Name: serverUnit})
	}
	p.start(serverUnit, units[serverUnit], s.text != "")
	return nil
}

// handOver makes a user the owner of a file, unless its mode has one of the shared bits, which let that user read it already.
func (p *Plan) handOver(ctx context.Context, name, user string, shared fs.FileMode) error {
	m := p.machine
	info, err := os.Stat(m.path(name))
	if err != nil {
		return err
	}
	uid, _, _ := system.Owner(info)
	owner, _, err := m.account(ctx, "passwd", user)
	readable := strings.HasPrefix(owner, strconv.Itoa(uid)+":") || info.Mode().Perm()&shared != 0
	p.ensure(entry{Kind: kindOwner, Name: name, Owner: ownerOf(info)}, readable, "change the owner of "+name+" to "+user,
		func(ctx context.Context) error {
			owner, _, err := m.account(ctx, "passwd", user)
			if err != nil {
				return err
			}
			return m.chown(m.path(name), owner)
		})
	return err
}

// awaitServer waits until the local server has joined a cluster and, if it is expected to vote, has become a voter.
func (m Machine) awaitServer(ctx context.Context, s localServer, api *client.Client) (status client.Status, err error) {
	notJoined := errors.New("it has not joined the cluster yet; see journalctl --unit meshd-server")
	err = m.await(ctx, "the server", func(ctx context.Context) (err error) {
		if status, err = api.Status(ctx); err != nil {
			if len(s.config.RetryJoin) > 0 && !m.exists(s.adminSocket()) { // a server opens the socket only after it has joined
				err = notJoined
			}
			return cmp.Or(m.stopped(ctx, serverUnit), adminError(err))
		}
		at := slices.IndexFunc(status.Members, func(member client.Member) bool { return member.Name == status.Server })
		if at < 0 {
			return notJoined
		}
		if self := status.Members[at]; !self.Voter && self.Store == "" && !s.config.NonVoter && len(status.Members) <= cluster.MaxVoters {
			return errors.New("it has joined the cluster, and becomes a voter once it has caught up")
		}
		return nil
	})
	return status, err
}

// JoinServer plans to add this machine to the cluster of the server at address. key returns the contents of that server's
// cluster key file, or the zero value if the user supplied none. Its argument reports whether the key is required.
func (m Machine) JoinServer(ctx context.Context, address string, o ServerOptions, key func(required bool) (ca.Secret, error)) (*Plan, error) {
	p, err := m.newInstall(JoinedServer)
	if err != nil {
		return nil, err
	}
	s, err := p.configureServer(o, address)
	if err != nil {
		return nil, err
	}
	if !slices.Contains(s.config.RetryJoin, address) {
		return nil, fmt.Errorf("this machine is configured differently: retry_join in %s does not list %s; nothing was changed: edit the file, or undo the earlier setup first", serverFile, address)
	}
	keys, newKey, err := m.clusterKeys(s, key)
	if err != nil {
		return nil, err
	}
	if !s.hasState {
		if err := m.reachCluster(ctx, address, s.config, keys); err != nil {
			return nil, err
		}
	}
	api, err := m.admin(s)
	if err != nil {
		return nil, err
	}
	p.finish = func(ctx context.Context, r *Result) error {
		defer api.CloseIdleConnections()
		status, err := m.awaitServer(ctx, s, api)
		if err != nil {
			return err
		}
		r.notef("Server %s is one of %d servers in the mesh %s.", status.Server, len(status.Members), status.TrustDomain)
		if len(status.Members) == 2 {
			r.notef("Add a third server: two servers can't tolerate a failure.")
		}
		return nil
	}
	return p, p.installServer(ctx, s, newKey)
}

// clusterKeys returns the keys of a joining server, and the text to write if it has no key file yet.
func (m Machine) clusterKeys(s localServer, read func(required bool) (ca.Secret, error)) (keys []ca.ClusterKey, newKey ca.Secret, err error) {
	file := s.config.ClusterKeyFile
	missing := file == keyFile && !m.exists(file)
	text, err := read(missing)
	if err != nil {
		return nil, newKey, err
	}
	var given []ca.ClusterKey
	if !text.IsZero() {
		if given, err = ca.ParseClusterKeys(string(text.Reveal())); err != nil {
			return nil, newKey, err
		}
	}
	if missing && given == nil {
		return nil, newKey, errors.New("no cluster key: pipe " + keyFile + " from an existing server to this command, or pass --cluster-key-file")
	}
	if missing {
		return given, ca.EncodeClusterKeys(given...), nil
	}
	if keys, err = ca.ReadClusterKeys(m.path(file)); err != nil {
		return nil, newKey, err
	}
	// After a rotation, the two lists overlap without being equal.
	known := func(k ca.ClusterKey) bool {
		return slices.ContainsFunc(keys, func(other ca.ClusterKey) bool { return keyID(other) == keyID(k) })
	}
	if given != nil && !slices.ContainsFunc(given, known) {
		return nil, newKey, fmt.Errorf("this machine is configured differently: %s contains another cluster key, which is never overwritten; nothing was changed", file)
	}
	return keys, newKey, nil
}

func keyID(key ca.ClusterKey) string {
	id, _ := key.ID() // a parsed key has an ID
	return id
}

// reachCluster verifies that the server at address has one of the keys and the same trust domain.
func (m Machine) reachCluster(ctx context.Context, address string, config server.Config, keys []ca.ClusterKey) error {
	if _, _, err := net.SplitHostPort(address); err != nil && !discover.IsDynamic(address) {
		address = net.JoinHostPort(strings.Trim(address, "[]"), strconv.Itoa(server.DefaultPeerPort))
	}
	admission, err := ca.NewAdmission(keys[0], config.TrustDomain, m.Name)
	if err != nil {
		return err
	}
	if err := admission.SetKeys(ca.AdmissionKeys{Present: keys[len(keys)-1:], Accept: keys}); err != nil {
		return err
	}
	port := int(cmp.Or(config.PeerPort, server.DefaultPeerPort))
	return m.reach(ctx, []string{address}, nil, port, admission.ClientConfig("", ca.ALPNPeer), func(address string, err error) error {
		return fmt.Errorf("the server at %s does not have this cluster key and trust domain: %w; nothing was changed", address, err)
	})
}
