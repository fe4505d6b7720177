package observe

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/internal/netlink"
)

// Constants from include/uapi/linux/netfilter/nfnetlink_log.h.
const (
	logPacketMessage = unix.NFNL_SUBSYS_ULOG << 8
	logConfigMessage = unix.NFNL_SUBSYS_ULOG<<8 | 1

	logConfigCommand    = 1
	logConfigMode       = 2
	logConfigBufferSize = 3
	logConfigTimeout    = 4
	logConfigThreshold  = 5
	logCommandBind      = 1
	logCopyPacket       = 2

	logMark    = 2
	logPayload = 9
	logPrefix  = 10
	logUser    = 11
)

const (
	// The probe uses the first free NFLOG group in this range.
	firstLogGroup, lastLogGroup = 28000, 28007
	// copiedBytes covers the longest IPv4 header, and the TCP header up to its flags.
	copiedBytes = 74
	batchBytes  = 15 << 10
	// receiveBuffer holds tens of thousands of messages while the agent isn't scheduled.
	receiveBuffer = 4 << 20
)

// probe is the set of kernel interfaces that observation keeps open.
type probe struct {
	group   uint16
	queue   *queue
	cgroups *cgroupIndex
	notify  func()

	tracker       int // the socket for conntrack
	trackerBuffer [netlink.MaxDatagram]byte

	log       int // the socket for NFLOG
	events    *eventFile
	reading   sync.Mutex // guards logBuffer, and keeps the messages in order
	logBuffer [netlink.MaxDatagram]byte
}

// openProbe subscribes to an NFLOG group. It calls notify after it has added to the queue.
func openProbe(notify func()) (*probe, error) {
	log, err := netlink.Open(unix.NETLINK_NETFILTER)
	if err != nil {
		return nil, err
	}

	p := &probe{log: log, notify: notify, queue: newQueue()}

	err = p.bind()
	if err == nil {
		p.tracker, err = netlink.Open(unix.NETLINK_NETFILTER)
	}
	if err != nil {
		_ = unix.Close(log)
		return nil, err
	}

	p.cgroups = watchCgroups(capture.CgroupRoot())
	p.events = watchFile(log, p.drain)

	return p, nil
}

func (p *probe) bind() error {
	if unix.SetsockoptInt(p.log, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, receiveBuffer) != nil { // as in a user namespace
		_ = unix.SetsockoptInt(p.log, unix.SOL_SOCKET, unix.SO_RCVBUF, receiveBuffer)
	}

	for p.group = firstLogGroup; p.group <= lastLogGroup; p.group++ {
		body := slices.Concat(
			binary.BigEndian.AppendUint16([]byte{unix.AF_UNSPEC, unix.NFNETLINK_V0}, p.group),
			netlink.Encode(logConfigCommand, logCommandBind),
			netlink.Encode(logConfigMode, 0, 0, 0, copiedBytes, logCopyPacket, 0),
			netlink.Encode(logConfigBufferSize, nl.BEUint32Attr(batchBytes)...),
			netlink.Encode(logConfigThreshold, nl.BEUint32Attr(batchBytes)...), // never reached: the buffer fills first
			netlink.Encode(logConfigTimeout, nl.BEUint32Attr(uint32(batchDelay/(10*time.Millisecond)))...),
		)

		err := netlink.Request(p.log, p.logBuffer[:], logConfigMessage, unix.NLM_F_ACK, body, func(uint16, []byte) {})
		if err == nil {
			return nil
		}

		if !errors.Is(err, unix.EPERM) { // which is also the response for a group that is taken
			return fmt.Errorf("the kernel's nfnetlink_log module is not available: %w", err)
		}
	}

	return errors.New("the agent lacks CAP_NET_ADMIN, which the capture.conf drop-in grants")
}

func (p *probe) close() {
	p.events.close()
	p.cgroups.close()
	_ = unix.Close(p.tracker)
}

// readLog queues everything that the kernel has sent. It is safe for concurrent use, even after close.
func (p *probe) readLog() { p.events.whileOpen(p.drain) }

func (p *probe) drain() {
	p.reading.Lock()
	defer p.reading.Unlock()

	for {
		n, err := unix.Read(p.log, p.logBuffer[:])
		if errors.Is(err, unix.EAGAIN) {
			return
		}

		if err == nil {
			now := time.Now()
			err = netlink.Parse(p.logBuffer[:n], func(kind uint16, message []byte) {
				if kind == logPacketMessage {
					p.queue.add(parseLogMessage(message, now))
				}
			})
		}

		if err != nil {
			p.queue.add(attempt{hook: hookOverflow})
		}

		p.notify()

		if err != nil && !errors.Is(err, unix.ENOBUFS) {
			return
		}
	}
}

// parseLogMessage returns the attempt that a message describes. One that can't be parsed counts as lost.
func parseLogMessage(message []byte, now time.Time) attempt {
	parsed := attempt{at: now}
	valid := false

	var mark uint32
	for kind, value := range netlink.Attributes(message, nl.SizeofNfgenmsg) {
		switch {
		case kind == logPrefix && len(value) > 0:
			parsed.hook = hook(value[0])
		case kind == logMark && len(value) == 4:
			mark = binary.BigEndian.Uint32(value)
		case kind == logUser && len(value) == 4:
			parsed.user = binary.BigEndian.Uint32(value)
		case kind == logPayload:
			parsed.flow, parsed.segment, valid = parseSegment(value)
		}
	}

	switch {
	case !valid:
		parsed.hook = hookOverflow
	case parsed.hook == hookCgroup:
		parsed.hook, parsed.cgroup = hookOutput, mark
	}

	return parsed
}
