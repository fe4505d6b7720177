//go:build integration

// Package adoption_test moves running applications into the mesh and back, with the packaged units under systemd.
package adoption_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

func TestMain(m *testing.M) {
	if err := machines.Isolate(); err != nil {
		fmt.Fprintln(os.Stderr, "tests/deploy/adoption:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the test's main function
	}
	os.Exit(m.Run()) //nolint:forbidigo // likewise
}

// site is an application on its machines, and a client outside the mesh.
type site struct {
	machines map[string]*machines.Debian
	outsider *machines.Host
	// commands counts the commands that the operator has run.
	commands int
	// reloading holds back the clients while the application restarts.
	reloading sync.RWMutex
}

// prepareMachine makes a machine start only the units that the test enables, and gives it a stand-in for sudo.
// Redis's unit may only load libraries from /usr/lib, but the host's loader can prefer others, such as those of a newer GCC.
const prepareMachine = `set -e
cd /etc/systemd/system && rm -rf multi-user.target.wants timers.target.wants sockets.target.wants
ln -s /dev/null /etc/systemd/system/getty.target
mkdir -p /etc/systemd/system/vm.target.wants
ln -s /lib/systemd/system/multi-user.target /etc/systemd/system/vm.target.wants/
mkdir -p /etc/systemd/system/redis-server.service.d
printf '[Service]\nNoExecPaths=\n' >/etc/systemd/system/redis-server.service.d/libraries.conf
printf '#!/bin/sh\nexec "$@"\n' >/usr/local/sbin/sudo
chmod +x /usr/local/sbin/sudo`

// startSite installs and starts an application, without meshd.
func startSite(t *testing.T, app application) *site {
	t.Helper()

	network := machines.NewNetwork(t, "")
	s := &site{machines: map[string]*machines.Debian{}}

	var addresses []string
	for _, name := range app.machines {
		machine := machines.BootPersistent(network.Host(t, name))
		machine.Must(prepareMachine)
		machine.Share(t, check.Must(filepath.Glob(filepath.Join("testdata", app.name, "*")))...)
		machine.Share(t, app.programs[name]...)

		s.machines[name] = machine
		addresses = append(addresses, strings.ToUpper(name)+"="+machine.Address)
	}

	if app.secondNetwork {
		s.addSecondNetwork(t, network)
	}

	for _, name := range app.machines {
		script := strings.TrimRight(name, "0123456789") + ".sh"
		s.machines[name].Must(strings.Join(addresses, " ") + " sh /mnt/" + script)
	}

	s.outsider = network.Host(t, "outsider")
	return s
}

// addSecondNetwork connects the machines to another bridge.
func (s *site) addSecondNetwork(t *testing.T, first *machines.Network) {
	t.Helper()

	machines.IP(t, "-n", first.Bridge, "link", "add", "br1", "up", "type", "bridge")

	for name, machine := range s.machines {
		machines.IP(t, "-n", first.Bridge, "link", "add", "to-"+name, "up", "master", "br1",
			"type", "veth", "peer", "name", "eth1", "netns", machine.Namespace)

		address := strings.Replace(machine.Address, "10.77.", "10.78.", 1)
		machine.Must("ip address add " + address + "/24 dev eth1 && ip link set eth1 up")
	}
}

// installPackage installs, upgrades or downgrades meshd on the named machines, in that order.
func (s *site) installPackage(t *testing.T, path string, names ...string) {
	t.Helper()

	for _, name := range names {
		s.machines[name].Share(t, path)
		s.machines[name].Must("dpkg --install /mnt/" + filepath.Base(path))
	}
}
