// Package stores starts real etcd and Consul for tests. Its own tests hold the engines on both to
// the contract.
//
// ETCD names another etcd than the one on PATH. Package consulcmd chooses the Consul.
package stores

import (
	"cmp"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// Kinds of stores, as server.hcl names them.
const (
	Etcd   = "etcd"
	Consul = "consul"
)

// RequireConsul fails the test unless meshd can use the real Consul as its store. The packaged version allows only
// 64 operations per transaction, so only a build with the fault tag accepts it.
func RequireConsul(tb testing.TB, faultBuild bool) {
	tb.Helper()

	minimum := consulcmd.LargeTransactions
	if faultBuild {
		minimum = consulcmd.Packaged
	}

	consulcmd.Require(tb, minimum)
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
// only, and contacts just the other members. Its election timing is the default. It panics if Consul is missing.
func Command(kind, dir, host string, hosts []string, flags ...string) []string {
	name := func(host string) string { return "m" + strings.ReplaceAll(host, ".", "-") }
	if kind == Etcd {
		var all []string
		for _, h := range hosts {
			all = append(all, name(h)+"=http://"+h+":2380")
		}
		return append([]string{
			cmp.Or(os.Getenv("ETCD"), Etcd), "--name", name(host), "--data-dir", dir, "--initial-cluster", strings.Join(all, ","),
			"--listen-peer-urls", "http://" + host + ":2380", "--initial-advertise-peer-urls", "http://" + host + ":2380",
			"--listen-client-urls", URL(kind, host), "--advertise-client-urls", URL(kind, host),
		}, flags...)
	}
	args := []string{
		"-server", "-node", name(host), "-data-dir", dir, "-bind", host, "-client", host,
		"-bootstrap-expect", fmt.Sprint(len(hosts)), "-retry-interval", "1s",
		"-hcl", "ports { dns = -1 }", "-hcl", "connect { enabled = false }",
	}
	for _, h := range hosts {
		args = append(args, "-retry-join", h)
	}
	consul := check.Must(consulcmd.Find(consulcmd.Packaged))
	return append([]string{consul.Path}, consul.AgentArgs(append(args, flags...)...)...)
}
