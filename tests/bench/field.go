package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// The loaded plan: what every contender is configured for, though one caller
// loads one of it.
const (
	clusters  = 20
	endpoints = 5
	rules     = 100

	trustDomain = "bench.mesh"
	// peerName is the DNS name in the certificates of HAProxy, which checks no
	// identities but these.
	peerName = "api.bench.mesh"
)

// Services by their place among the clusters; the rest is there for its weight.
const (
	httpCluster   = 0
	streamCluster = 1
	http2Cluster  = 2

	firstSpareCluster = 3
)

func service(name string) spiffe.ID {
	return spiffe.Service(trustDomain, catalog.DefaultNamespace, name)
}

func web() spiffe.ID { return service("web") }
func api() spiffe.ID { return service("api") }

// clusterName names the service of a cluster.
func clusterName(i int) string {
	switch i {
	case httpCluster:
		return "api"
	case streamCluster:
		return "stream"
	case http2Cluster:
		return "api2"
	}
	return fmt.Sprintf("service-%02d", i)
}

// callers are who may call: the one that does is in the middle.
func callers() []spiffe.ID {
	out := make([]spiffe.ID, rules)
	for i := range out {
		out[i] = service(fmt.Sprintf("caller-%02d", i))
	}
	out[rules/2] = web()
	return out
}

// A scenario is a route from the client to the backend.
type scenario string

const (
	// Two hops with mutual TLS, for a service that speaks HTTP/1.1, HTTP/2 or gRPC, or any TCP protocol.
	mutual  scenario = "HTTP/1.1"
	mutual2 scenario = "HTTP/2"
	stream  scenario = "TCP"
	// egress is TCP through one proxy, without TLS.
	egress scenario = "egress"
	// ingress is a gateway that terminates the client's TLS, and forwards with mutual TLS.
	ingress scenario = "ingress"
)

// lane is one contender in one scenario.
type lane struct {
	scenario scenario
	name     string
	address  string
	// spares are the addresses of the spare clusters. See topology.firstContact.
	spares []string
	// parts is empty if there is no proxy.
	parts []part
	// deployment, if set, has the host from which the client must connect.
	deployment *deployment
	// bare is set if the contender has no access rules.
	bare bool
	// greet negotiates a tunnel on each new connection, if the contender needs one.
	greet func(io.ReadWriter) error
	// resumed, if set, reports an error unless the contender has resumed a TLS session.
	resumed func(context.Context) error
}

// part is one process whose cost counts.
type part struct {
	role string
	pids []int
	// metrics is its page of metrics.
	metrics string
	// mesh is an address at which it takes mutual TLS, if it does.
	mesh string
}

// pids returns the processes whose cost counts.
func (l lane) pids() (pids []int) {
	for _, p := range l.parts {
		pids = append(pids, p.pids...)
	}
	return pids
}

// addPair adds the lanes of two proxies, given the caller's listener for each cluster.
func (f *field) addPair(name string, addresses []string, near, far part) {
	parts := []part{near, far}
	f.lanes = append(f.lanes,
		lane{scenario: mutual, name: name, address: addresses[httpCluster], parts: parts},
		lane{scenario: stream, name: name, address: addresses[streamCluster], spares: addresses[firstSpareCluster:], parts: parts},
		lane{scenario: mutual2, name: name, address: addresses[http2Cluster], parts: parts})
}

// field is a set of running processes with their files: a backend, or the proxies in front of it.
type field struct {
	options options
	setting setting
	dir     string // must be short, because it holds Unix sockets
	// authority signs all identities.
	authority *rig.Authority
	// The backend's addresses for HTTP/1.1 and HTTP/2. TCP services use the first one too.
	backend, backend2 string
	topology          topology
	// The addresses of the applications that the topology adds.
	instances []string
	redis     string
	// cable, if set, lies between the two hops.
	cable *cable
	// bulk tunes the other proxies for large transfers.
	bulk bool

	lanes     []lane
	configs   []config
	processes []*rig.Process
	closers   []func() error
}

// config is a configuration as it was used, for the report.
type config struct {
	Name string `json:"name"`
	Text string `json:"text"`
}

// newBackendField returns a field with a running backend and no proxies. The caller must close it, even after an error.
func newBackendField(self string, s setting, t topology, dir string) (f *field, err error) {
	f = &field{options: options{self: self}, setting: s, topology: t, dir: dir}
	if f.authority, err = rig.NewAuthority(trustDomain); err != nil {
		return f, err
	}
	_, ends := s.cpus()
	return f, errors.Join(f.certificates(), f.writeSiteCertificate(), harness.OnCPUs(ends, f.startBackend))
}

// annex returns an empty field in a new directory, with the same backend and authority.
func (f *field) annex() (*field, error) {
	dir, err := os.MkdirTemp(f.dir, "")
	if err != nil {
		return nil, err
	}
	own := *f
	own.dir, own.lanes, own.configs, own.processes, own.closers = dir, nil, nil, nil, nil
	return &own, errors.Join(own.certificates(), os.Symlink(f.path(siteFile), own.path(siteFile)))
}

// find returns a contender's lane in a scenario.
func (f *field) find(name string, s scenario) (lane, error) {
	i := slices.IndexFunc(f.lanes, func(l lane) bool { return l.name == name && l.scenario == s })
	if i < 0 {
		return lane{}, fmt.Errorf("%s doesn't support %s", name, s)
	}
	return f.lanes[i], nil
}

// close ends everything, the last started first.
func (f *field) close() error {
	var errs []error
	for _, closer := range slices.Backward(f.closers) {
		errs = append(errs, closer())
	}
	f.closers = nil
	return errors.Join(errs...)
}

func (f *field) path(name string) string { return filepath.Join(f.dir, name) }

// certificates writes what the peers prove themselves with: like the mesh's
// own, with the names that HAProxy can look at besides.
func (f *field) certificates() error {
	if err := os.WriteFile(f.path("ca.pem"), f.authority.RootPEM(), 0o600); err != nil {
		return err
	}
	for name, id := range map[string]spiffe.ID{"near": web(), "far": api()} {
		template := rig.Template(id)
		template.DNSNames = []string{peerName}
		template.Subject.CommonName = id.String()
		cert, key, err := f.authority.Sign(template)
		if err != nil {
			return err
		}
		data, err := rig.PEM(cert, key)
		if err != nil {
			return err
		}
		if err := os.WriteFile(f.path(name+".pem"), data, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// listen opens sockets for a child.
func (f *field) listen(n int) (addresses []string, files []*os.File, err error) {
	return f.listenWith(rig.Listen, n)
}

// listenFar opens sockets for the destination's proxy. If the field has a cable, they are at its far end.
func (f *field) listenFar(n int) (addresses []string, files []*os.File, err error) {
	if f.cable == nil {
		return f.listen(n)
	}
	return f.listenWith(f.cable.listen, n)
}

func (f *field) listenWith(listen func() (string, *os.File, error), n int) (addresses []string, files []*os.File, err error) {
	for range n {
		address, file, err := listen()
		if err != nil {
			return nil, nil, err
		}
		f.closers = append(f.closers, file.Close)
		addresses, files = append(addresses, address), append(files, file)
	}
	return addresses, files, nil
}

// reserve finds ports for a child that opens them itself, with SO_REUSEPORT.
func (f *field) reserve(n int) ([]string, error) {
	out := make([]string, 0, n)
	for range n {
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return nil, fmt.Errorf("reserve a port: %w", err)
		}
		f.closers = append(f.closers, func() error { return unix.Close(fd) })
		err = errors.Join(
			unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
			unix.Bind(fd, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}),
		)
		if err != nil {
			return nil, fmt.Errorf("reserve a port: %w", err)
		}
		name, err := unix.Getsockname(fd)
		if err != nil {
			return nil, fmt.Errorf("reserve a port: %w", err)
		}
		in, ok := name.(*unix.SockaddrInet4)
		if !ok {
			return nil, errors.New("reserve a port: not IPv4")
		}
		out = append(out, fmt.Sprintf("127.0.0.1:%d", in.Port))
	}
	return out, nil
}

// freePort finds an address for a child that opens it itself.
func freePort() (string, error) {
	address, err := ports.Find()
	return address.String(), err
}

// started takes note of a process, so that it ends.
func (f *field) started(p *rig.Process, err error) (int, error) {
	if err != nil {
		return 0, err
	}
	f.closers = append(f.closers, p.Stop)
	f.processes = append(f.processes, p)
	return p.PID(), nil
}

// alive fails if a process has ended. How it ended is told by close.
func (f *field) alive() error {
	if slices.ContainsFunc(f.processes, hasEnded) {
		return errEnded
	}
	return nil
}

func hasEnded(p *rig.Process) bool {
	select {
	case <-p.Done():
		return true
	default:
		return false
	}
}

var errEnded = errors.New("a process has ended")

// note keeps a configuration for the report, without this run's paths.
func (f *field) note(name, text string) {
	f.configs = append(f.configs, config{name, strings.TrimSpace(strings.ReplaceAll(text, f.dir, "DIR"))})
}

// startBackend starts this program as the backend, and Redis if the topology has it.
func (f *field) startBackend() error {
	addresses, files, err := f.listen(2 + f.topology.instances)
	if err != nil {
		return err
	}
	f.backend, f.backend2 = addresses[0], addresses[1]
	f.instances = addresses[2:]

	args := []string{backendCommand, strconv.Itoa(f.topology.instances)}
	_, err = f.started(rig.Start(f.options.self, args, rig.Options{Files: files, Env: quiet()}))
	if err != nil || !f.topology.redis {
		return err
	}
	return f.startRedis()
}

// quiet is the backend's environment: no garbage collection, and no signals to threads that wait.
func quiet() []string { return []string{"GOGC=off", "GOMEMLIMIT=2GiB", "GODEBUG=asyncpreemptoff=1"} }
