package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const (
	cableDelay = 20 * time.Millisecond
	cableLoss  = 0.01

	cableInterface = "wan"
	farNamespace   = "bench-far"
	nearAddress    = "10.77.1.1"
	farAddress     = "10.77.1.2"
)

// cable is a slow and lossy link from the benchmark's own network namespace to a second one. No process
// runs at the far end: the destination's proxy only inherits its listening sockets from there.
type cable struct{ unplug func() }

// newCable creates the link. The benchmark must be isolated, and the caller must close the cable.
func newCable(ctx context.Context, s setting) (_ *cable, err error) {
	if _, missing := os.Stat("/run/netns/" + farNamespace); missing != nil {
		if err := ip(ctx, "netns add "+farNamespace); err != nil {
			return nil, err
		}
	}
	c := &cable{unplug: func() {}}
	defer func() {
		if err != nil {
			c.close()
		}
	}()
	near, err := machines.Tap(cableInterface)
	if err != nil {
		return nil, err
	}
	var far *os.File
	if err := atFarEnd(func() (err error) { far, err = machines.Tap(cableInterface); return err }); err != nil {
		return nil, errors.Join(err, near.Close())
	}
	_, ends := s.cpus()
	err = harness.Confined(ends, func() error { // wirefilter inherits the CPUs
		unplug, err := machines.Cable{Delay: cableDelay, Loss: cableLoss}.Join(ctx, near, far)
		if err == nil {
			c.unplug = unplug
		}
		return err
	})
	for prefix, address := range map[string]string{"": nearAddress, "-n " + farNamespace: farAddress} {
		err = errors.Join(err,
			ip(ctx, prefix+" address add "+address+"/30 dev "+cableInterface),
			ip(ctx, prefix+" link set "+cableInterface+" txqueuelen 10000 up"))
	}
	return c, err
}

// close removes the link. The far namespace is removed with the benchmark's mount namespace.
func (c *cable) close() { c.unplug() }

// listen opens a listening socket at the far end.
func (*cable) listen() (address string, file *os.File, err error) {
	err = atFarEnd(func() error {
		l, err := net.ListenTCP("tcp4", net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(farAddress), 0)))
		if err != nil {
			return err
		}
		address = l.Addr().String()
		file, err = l.File()
		return errors.Join(err, l.Close())
	})
	return address, file, err
}

// atFarEnd calls open on a thread that is in the far namespace.
func atFarEnd(open func() error) error { return inNetwork("/run/netns/"+farNamespace, open) }

// inNetwork calls open on a thread that is in the network namespace with this path.
func inNetwork(path string, open func() error) (err error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	home, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, home.Close()) }()
	far, err := os.Open(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, far.Close()) }()
	if err := unix.Setns(int(far.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter the network namespace %s: %w", path, err)
	}
	return errors.Join(open(), unix.Setns(int(home.Fd()), unix.CLONE_NEWNET))
}

// ip runs iproute2's ip.
func ip(ctx context.Context, args string) error {
	if out, err := exec.CommandContext(ctx, "ip", strings.Fields(args)...).CombinedOutput(); err != nil {
		return fmt.Errorf("ip %s: %w: %s", args, err, out)
	}
	return nil
}
