package machines

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// LongCable gives two hosts an interface of this name each, and joins them with a [Cable] that delays each direction.
func LongCable(a, b *Host, name string, delay time.Duration) {
	a.T.Helper()
	unplug, err := Cable{Delay: delay}.Join(a.T.Context(), a.tap(name), b.tap(name))
	if err != nil {
		a.T.Fatal(err)
	}
	a.T.Cleanup(unplug)
}

func (h *Host) tap(name string) (tap *os.File) {
	h.T.Helper()
	var err error
	if h.Inside(func() { tap, err = Tap(name) }); tap == nil {
		h.T.Fatalf("%s: %v", h.Name, err)
	}
	IP(h.T, "-n", h.Namespace, "link", "set", name, "txqueuelen", "10000")
	return tap
}

// Tap creates an interface in the calling thread's network namespace, and returns its other end. Each read and write is one frame.
func Tap(name string) (*os.File, error) {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return nil, fmt.Errorf("create the interface %s: %w", name, err)
	}
	request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("create the interface %s: open /dev/net/tun: %w", name, err)
	}
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		return nil, fmt.Errorf("create the interface %s: %w", name, errors.Join(err, unix.Close(fd)))
	}
	return os.NewFile(uintptr(fd), name), nil
}

// Cable joins two taps through vde's wirefilter.
//
// The programs of vde lose their place in the stream of frames when a read ends between the two bytes of a length. They then drop some
// percent of the packets of a sender whose sizes are odd, and none of another's. So the frames are padded to even sizes on their way
// in, which vde_plug can't do.
type Cable struct {
	// Delay applies to each direction.
	Delay time.Duration
	// Loss is the share of IPv4 TCP segments that is dropped at random in each direction. SYN segments
	// are exempt, because their retransmission takes a second, which is a common connect timeout.
	Loss float64
}

// Join carries frames between two taps until ctx ends or unplug is called. It takes over the taps, and closes them if it fails.
// Otherwise, the caller must call unplug, which closes them and waits for the cable's goroutines.
func (c Cable) Join(ctx context.Context, a, b *os.File) (unplug func(), err error) {
	ctx, cancel := context.WithCancel(ctx)
	var copies sync.WaitGroup
	unplug = func() {
		cancel()
		_, _ = a.Close(), b.Close()
		copies.Wait()
	}
	if err := errors.Join(c.carry(ctx, &copies, a, b), c.carry(ctx, &copies, b, a)); err != nil {
		unplug()
		return nil, fmt.Errorf("start wirefilter (package vde-wirefilter): %w", err)
	}
	return unplug, nil
}

// carry starts copying the frames of one direction. To wirefilter, a frame is its length in two bytes and then itself.
func (c Cable) carry(ctx context.Context, copies *sync.WaitGroup, from, to *os.File) error {
	filter := exec.CommandContext(ctx, "wirefilter", "-d", fmt.Sprint(c.Delay.Milliseconds()))
	in, _ := filter.StdinPipe() // these fail for want of descriptors, and then so does the start
	out, _ := filter.StdoutPipe()
	if err := Spawn(filter); err != nil {
		return err
	}
	copies.Go(func() {
		for frame := make([]byte, 2+1<<16); ; {
			n, err := from.Read(frame[2:])
			if err != nil {
				return
			}
			if c.drops(frame[2 : 2+n]) {
				continue
			}
			n += n & 1
			binary.BigEndian.PutUint16(frame, uint16(n))
			if _, err := in.Write(frame[:2+n]); err != nil {
				return
			}
		}
	})
	copies.Go(func() {
		defer filter.Wait() //nolint:errcheck // the end of ctx kills it
		for frames, frame := bufio.NewReaderSize(out, 1<<16), make([]byte, 1<<16); ; {
			if _, err := io.ReadFull(frames, frame[:2]); err != nil {
				return
			}
			n, err := io.ReadFull(frames, frame[:binary.BigEndian.Uint16(frame)])
			if err != nil {
				return
			}
			_, _ = to.Write(frame[:n]) // an interface that is down takes nothing
		}
	})
	return nil
}

// drops decides whether an Ethernet frame is lost.
func (c Cable) drops(frame []byte) bool {
	const ethernet, ipv4, syn = 14, 20, 0x02
	if len(frame) < ethernet+ipv4 || binary.BigEndian.Uint16(frame[12:]) != unix.ETH_P_IP || frame[ethernet+9] != unix.IPPROTO_TCP {
		return false
	}
	flags := ethernet + 4*int(frame[ethernet]&0x0f) + 13
	return flags < len(frame) && frame[flags]&syn == 0 && rand.Float64() < c.Loss
}
