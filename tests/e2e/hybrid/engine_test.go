//go:build integration

package hybrid_test

import (
	"context"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// engine is a real container engine of a host, with the image "app". The command docker
// of that host, and an agent that starts later, find it by DOCKER_HOST.
type engine struct {
	*host
	dir     string
	command []string
	daemon  *machines.Process
}

func (h *host) docker(flags ...string) *engine {
	return h.engine(func(dir string) []string {
		return append([]string{
			"dockerd", "--config-file", h.Write("{}", 0o600, "daemon.json"), "--data-root", dir + "/data", "--exec-root", dir + "/exec", "--pidfile", dir + "/pid",
			"-H", "unix://" + dir + "/engine.sock", "--iptables=false", "--cgroup-parent", "/" + filepath.Base(dir), "--live-restore",
		}, flags...)
	})
}

func (h *host) podman() *engine {
	h.Env = append(h.Env, "CONTAINERS_CONF="+h.Write("[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n[engine]\nlock_type = \"file\"\n", 0o600, "containers.conf"))
	return h.engine(func(dir string) []string {
		return []string{
			"podman", "--root", dir + "/data", "--runroot", dir + "/run", "--tmpdir", dir + "/tmp", "--storage-driver=vfs", "--runtime=runc",
			"--cgroup-manager=cgroupfs", "--events-backend=file", "system", "service", "--time=0", "unix://" + dir + "/engine.sock",
		}
	})
}

func (h *host) engine(command func(dir string) []string) *engine {
	h.T.Helper()
	dir, err := os.MkdirTemp("", "meshd-engine-") // that of t.TempDir is too long for sockets
	check.NoError(h.T, err)
	e := &engine{host: h, dir: dir, command: command(dir)}
	h.Env = append(h.Env, "DOCKER_HOST=unix://"+dir+"/engine.sock")
	h.T.Cleanup(func() {
		machines.RemoveCgroups(h.T, filepath.Base(dir))
		h.must(`grep -o ' %[1]s/[^ ]*' /proc/mounts | sort -r | xargs -r umount -l || true; rm -rf %[1]s`, dir)
	})
	e.start()
	h.must(`tar -C %s -c app meshctl | docker import -c 'ENV PATH=/' - app:1`, bin)
	return e
}

func (e *engine) start() {
	e.T.Helper()
	daemon := e.Start("engine", e.command[0], e.command[1:]...)
	e.daemon = daemon
	e.T.Cleanup(func() {
		if daemon.Running() {
			e.output("docker ps -aq | xargs -r docker rm -f")()
			daemon.Kill(syscall.SIGTERM)
			<-daemon.Done()
		}
	})
	says(e.T, "CONTAINER ID", e.output("docker ps"))
}

// api starts a container of the service api that answers with its own name.
func (e *engine) api(name, dockerFlags, appFlags string) {
	e.T.Helper()
	e.must("docker run -d --name %s -l mesh.service=api -l mesh.port=8080 -l mesh.protocol=http %s app:1 app serve -name %[1]s %[3]s", name, dockerFlags, appFlags)
}

// readOnly serves what the usual proxies before an engine's socket allow.
func (e *engine) readOnly(address string) {
	allowed := regexp.MustCompile(`^GET (/v[0-9.]+)?/(_ping|version|events|containers/([0-9a-f]+/)?json|images/(sha256:)?[0-9a-f]+/json)$`)
	e.relay(address, func() (net.Conn, error) { return net.Dial("unix", e.dir+"/engine.sock") }, func(r *http.Request) {
		if !allowed.MatchString(r.Method + " " + r.URL.Path) {
			e.T.Errorf("the agent asks the engine for %s %s", r.Method, r.URL)
		}
	})
}

// relay passes HTTP on until cut is called.
func (h *host) relay(address string, dial func() (net.Conn, error), see func(*http.Request)) (cut func()) {
	return h.serve(address, &httputil.ReverseProxy{
		FlushInterval: -1,
		Rewrite:       func(r *httputil.ProxyRequest) { see(r.In); r.Out.URL.Scheme, r.Out.URL.Host = "http", "relay" },
		Transport:     &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return dial() }},
		ErrorHandler:  func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) },
	})
}

func (h *host) serve(address string, handler http.Handler) (stop func()) {
	server := &http.Server{Handler: handler, ReadHeaderTimeout: time.Minute}
	go server.Serve(h.Listen(address)) //nolint:errcheck // it ends with Close
	stop = func() { _ = server.Close() }
	h.T.Cleanup(stop)
	return stop
}
