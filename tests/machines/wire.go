package machines

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// LongCable gives two hosts an interface of this name each, and joins them through vde's wirefilter, which delays each direction.
//
// The programs of vde lose their place in the stream of frames when a read ends between the two bytes of a length. They then drop some
// percent of the packets of a sender whose sizes are odd, and none of another's. So the frames are padded to even sizes on their way
// in, which vde_plug can't do.
func LongCable(a, b *Host, name string, delay time.Duration) {
	a.T.Helper()
	tapA, tapB := a.tap(name), b.tap(name)
	a.delay(tapA, tapB, delay)
	b.delay(tapB, tapA, delay)
}

// tap returns the other end of a new interface. Each read and write is one frame.
func (h *Host) tap(name string) *os.File {
	h.T.Helper()
	request, err := unix.NewIfreq(name)
	fd := -1
	if err == nil {
		request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)
		h.Inside(func() { fd, err = unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0) })
	}
	if err == nil {
		err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
	}
	if err != nil {
		h.T.Fatalf("make the interface %s of %s: %v", name, h.Name, err)
	}
	IP(h.T, "-n", h.Namespace, "link", "set", name, "txqueuelen", "10000")
	return os.NewFile(uintptr(fd), name)
}

// delay carries the frames of one direction until the test ends. To wirefilter, a frame is its length in two bytes and then itself.
func (h *Host) delay(from, to *os.File, by time.Duration) {
	h.T.Helper()
	filter := h.Command(h.T.Context(), "wirefilter", "-d", fmt.Sprint(by.Milliseconds()))
	in, _ := filter.StdinPipe() // these fail for want of descriptors, and then so does the start
	out, _ := filter.StdoutPipe()
	if err := spawn(filter); err != nil {
		h.T.Fatal(err)
	}
	var copies sync.WaitGroup
	copies.Go(func() {
		for frame := make([]byte, 2+1<<16); ; {
			n, err := from.Read(frame[2:])
			if err != nil {
				return
			}
			n += n & 1
			binary.BigEndian.PutUint16(frame, uint16(n))
			if _, err := in.Write(frame[:2+n]); err != nil {
				return
			}
		}
	})
	copies.Go(func() {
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
	h.T.Cleanup(func() {
		_ = from.Close()
		_ = filter.Wait() // the end of the test's context has killed it
		copies.Wait()
	})
}
