package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
)

// hostScript makes everything private that meshd writes, and then keeps the namespaces alive.
// Few SYN retries keep a blocking connect from stalling the run.
const hostScript = `mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs -o mode=755 tmpfs /var/lib
mkdir /run/meshd /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
mkdir -p /etc/meshd
mount -t tmpfs -o mode=755 tmpfs /etc/meshd
mkdir /etc/meshd/services.d
ip link set lo up
echo 3 >/proc/sys/net/ipv4/tcp_syn_retries
echo ready
exec sleep infinity`

// callerUID is the user by which capture identifies the client.
const callerUID = 2001

// host is a network and a mount namespace, in which meshd runs with its default paths.
type host struct {
	pid int
	// bin is the directory of meshd's programs.
	bin string
}

// newHost creates a host that lasts until the field is closed.
func (f *field) newHost(bin string) (host, error) {
	ready := make(chan string, 1)
	output := rig.Options{Stdout: func(line string) { ready <- line }}
	holder, err := rig.Start("unshare", []string{"--net", "--mount", "sh", "-ec", hostScript}, output)
	pid, err := f.started(holder, err)
	if err != nil {
		return host{}, err
	}

	select {
	case <-ready:
		return host{pid: pid, bin: bin}, nil
	case <-holder.Done():
		return host{}, fmt.Errorf("create a host: %w", errEnded)
	}
}

// enter returns nsenter's arguments for a command. It drops the user's environment, which could point to a real mesh.
func (h host) enter(command ...string) []string {
	path := "PATH=" + h.bin + ":/usr/sbin:/usr/bin:/sbin:/bin"
	return append([]string{"-t", strconv.Itoa(h.pid), "-n", "-m", "env", "-i", "HOME=/run", path}, command...)
}

func (h host) start(command ...string) (*rig.Process, error) {
	return rig.Start("nsenter", h.enter(command...), rig.Options{})
}

// shell runs a script, and returns its standard output.
func (h host) shell(ctx context.Context, script string) (string, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, "nsenter", h.enter("sh", "-ec", script)...)
	cmd.Stderr = &stderr

	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", script, err, &stderr)
	}
	return string(out), nil
}

// meshctl runs a command until it succeeds, because the daemons may still be starting.
func (h host) meshctl(ctx context.Context, alive func() error, args string) (out string, err error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()

	err = harness.Retry(ctx, alive, func() (err error) {
		if out, err = h.shell(ctx, "exec meshctl "+args); err != nil {
			time.Sleep(200 * time.Millisecond) // leaves the CPU to the daemons
		}
		return err
	})
	return out, err
}

// configure writes a file in the host's /etc/meshd.
func (h host) configure(name, text string) error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/root/etc/meshd/%s", h.pid, name), []byte(text), 0o600)
}

// as calls open on a thread whose new sockets belong to a user on this host.
func (h host) as(uid int, open func() error) error {
	return inNetwork(fmt.Sprintf("/proc/%d/ns/net", h.pid), func() error {
		if err := unix.Setfsuid(uid); err != nil {
			return err
		}
		return errors.Join(open(), unix.Setfsuid(0))
	})
}

// hostClient is a [client] on a deployment's calling host.
type hostClient struct {
	*load.Session
	deployment *deployment
	used       time.Duration
}

func newHostClient(d *deployment, job load.Job) (*hostClient, error) {
	c := &hostClient{deployment: d}
	err := d.caller.as(callerUID, func() (err error) {
		c.Session, err = job.Open()
		return err
	})
	return c, err
}

// Run implements client. It also measures the processes other than the proxies,
// because the kernel charges firewall rules to the process that sends the packet.
func (c *hostClient) Run(requests int) error {
	pids := append([]int{os.Getpid()}, c.deployment.otherPIDs...)
	before, err := load.CPU(pids)
	if err != nil {
		return err
	}
	if err := c.deployment.caller.as(callerUID, func() error { return c.Session.Run(requests) }); err != nil {
		return err
	}

	after, err := load.CPU(pids)
	c.used += after - before
	return err
}

// Take implements client.
func (c *hostClient) Take() load.Result {
	out := c.Session.Take()
	out.OtherCPU, c.used = c.used, 0
	return out
}
