// Package stores starts real etcd and Consul for tests. Its own tests hold the engines on both to
// the contract.
//
// ETCD names another etcd than the one on PATH. Builds with the fault tag run on [OldConsul]. Other builds need a
// supported Consul on PATH, or else use a stand-in where one will do.
package stores

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/meshd/meshd/internal/failpoint"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// Kinds of stores, as server.hcl names them.
const (
	Etcd   = "etcd"
	Consul = "consul"
)

// OldConsul returns the path of Consul 1.8.7, which tests/testutil/setup installs. It allows only 64 operations per
// transaction, so only builds with the fault tag accept it.
func OldConsul() string {
	return filepath.Join(check.Must(programs.Root()), "bin", "tools", "consul-1.8.7", "bin", "consul")
}

// HasConsul reports whether this build's tests run on a real Consul. With the fault tag, they always do.
func HasConsul() bool {
	_, err := exec.LookPath(Consul)
	return err == nil || failpoint.Enabled
}

// URL is where clients reach the member at an IP address.
func URL(kind, host string) string {
	if kind == Etcd {
		return "http://" + host + ":2379"
	}
	return "http://" + host + ":8500"
}

// Block is the part of server.hcl for a store whose members are at hosts.
func Block(kind string, hosts []string) string {
	var urls []string
	for _, host := range hosts {
		urls = append(urls, fmt.Sprintf("%q", URL(kind, host)))
	}
	return fmt.Sprintf("store %q {\n  endpoints = [%s]\n}\n", kind, strings.Join(urls, ", "))
}

// Command starts the member at host, one of hosts, with its data in dir. It listens at that address
// only, and contacts just the other members. Its election timing is the default.
func Command(kind, dir, host string, hosts []string) []string {
	name := func(host string) string { return "m" + strings.ReplaceAll(host, ".", "-") }
	if kind == Etcd {
		var all []string
		for _, h := range hosts {
			all = append(all, name(h)+"=http://"+h+":2380")
		}
		return []string{
			cmp.Or(os.Getenv("ETCD"), Etcd), "--name", name(host), "--data-dir", dir, "--initial-cluster", strings.Join(all, ","),
			"--listen-peer-urls", "http://" + host + ":2380", "--initial-advertise-peer-urls", "http://" + host + ":2380",
			"--listen-client-urls", URL(kind, host), "--advertise-client-urls", URL(kind, host),
		}
	}
	command := []string{
		Consul, "agent", "-server", "-node", name(host), "-data-dir", dir, "-bind", host, "-client", host, "-bootstrap-expect", fmt.Sprint(len(hosts)),
		"-hcl", "disable_update_check = true", "-hcl", "ports { dns = -1 }", "-hcl", "connect { enabled = false }",
	}
	if failpoint.Enabled {
		command[0] = OldConsul()
	}
	for _, h := range hosts {
		command = append(command, "-retry-join", h)
	}
	return append(command, "-retry-interval", "1s")
}
