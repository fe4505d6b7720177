//go:build linux

package synhold

import (
	"bytes"
	"errors"
	"io"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/internal/netlink"
	"github.com/meshd/meshd/tests/testutil/check"
)

func capturedSYN(from, to string) segment {
	return segment{
		from: netip.MustParseAddrPort(from), to: netip.MustParseAddrPort(to), seq: 1<<32 - 1, flags: flagSYN, window: 64240,
		mss: 1460, hasScale: true, scale: 7, hasSACK: true, timestamps: true, timestamp: 12345,
	}
}

func TestResponderSendsOnlyCapturedHandshakes(t *testing.T) {
	r := &Responder{via: []netip.Addr{netip.MustParseAddr("250.0.0.0"), netip.MustParseAddr("fd00::")}}
	valid, validIPv6 := capturedSYN("250.0.0.0:40000", "127.0.0.1:15001"), capturedSYN("[fd00::]:40000", "[::1]:15001")
	withACK := valid
	withACK.flags |= flagACK

	for name, row := range map[string]struct {
		kind   byte
		packet []byte
		want   segment
	}{
		"accept":               {requestAccept, valid.packet(), valid},
		"accept over IPv6":     {requestAccept, validIPv6.packet(), validIPv6},
		"refuse":               {requestRefuse, valid.packet(), segment{from: valid.to, to: valid.from, flags: flagRST | flagACK}},
		"data is dropped":      {requestAccept, append(valid.packet(), "payload"...), valid},
		"another host":         {requestAccept, capturedSYN("250.0.0.0:40000", "192.0.2.1:80").packet(), segment{}},
		"another source":       {requestRefuse, capturedSYN("192.0.2.1:40000", "127.0.0.1:80").packet(), segment{}},
		"a mapped destination": {requestAccept, capturedSYN("[fd00::]:40000", "[::ffff:127.0.0.1]:80").packet(), segment{}},
		"not a SYN":            {requestAccept, withACK.packet(), segment{}},
		"a truncated packet":   {requestAccept, valid.packet()[:30], segment{}},
		"no packet at all":     {requestRefuse, nil, segment{}},
	} {
		got, err := r.responseTo(append([]byte{row.kind}, row.packet...))
		if got != row.want || (err == nil) == (row.want == segment{}) {
			t.Errorf("%s: got %+v, %v; want %+v", name, got, err, row.want)
		}
	}
}

func TestResponderReadsRequestsAfterTheProxyHasHungUp(t *testing.T) {
	agent, proxy, err := openChannel()
	check.NoError(t, err)
	t.Cleanup(func() { _ = agent.Close() })

	check.Must(agent.Write([]byte{requestAccept})) // a confirmation that stays unread
	check.Must(proxy.Write([]byte{requestBlocked}))
	check.NoError(t, proxy.Close())

	if err := (&Responder{proxy: agent}).respond(); !errors.Is(err, ErrBlocked) {
		t.Errorf("got %v, want %v", err, ErrBlocked)
	}
}

// The agent hangs up as soon as it learns of the loss, and only ErrBlocked makes the proxy pause.
func TestGateFailsBeforeItReportsALostSYN(t *testing.T) {
	agent, proxy, err := openChannel()
	check.NoError(t, err)
	t.Cleanup(func() { _, _ = agent.Close(), proxy.Close() })

	const failed = 'f' // shows where among the Gate's messages the failure falls

	gate := NewGate(Lease{Agent: proxy}, nil)
	gate.fail = func(error) { trySend(proxy, []byte{failed}) }

	call := newCallLocked(gate, capturedSYN("250.0.0.0:40000", "127.0.0.1:15001"), netip.AddrPort{}, time.Now())
	call.acceptedAt = time.Now().Add(-2 * blockedAfter)
	call.retransmittedLocked()

	check.NoError(t, agent.SetReadDeadline(time.Now().Add(check.Timeout)))
	for _, want := range []byte{failed, requestBlocked} {
		var got [1]byte
		check.Must(agent.Read(got[:]))

		if got[0] != want {
			t.Errorf("got %q, want %q", got[0], want)
		}
	}
}

// idleListeners leaves the calls to the test.
type idleListeners struct{ started chan *Call }

func (idleListeners) SetHolding(bool) {}

func (l idleListeners) Start(call *Call) bool {
	l.started <- call
	return true
}

func logMessage(prefix string, syn segment) []byte {
	body := slices.Concat(make([]byte, headerSize), netlink.Encode(attributePrefix, prefix[0], 0), netlink.Encode(attributePayload, syn.packet()...))

	return netlink.AppendRequest(nil, messagePacket, 0, body)
}

// After a restart, the next lease holds the client's next SYN. After a stall, the client would wait for nothing.
func TestGateReleasesHeldClientsOnlyAfterAStall(t *testing.T) {
	t.Parallel()

	syn := capturedSYN("250.0.0.0:40000", "127.0.0.1:15001")
	stall, release := []byte{noticeStalled, noticeStopping}, append([]byte{requestAccept}, syn.packet()...)

	overloaded := func(*Call) {}
	pushedBack := func(call *Call) { call.Finish() }
	timedOut := func(call *Call) {
		for range call.Attempts(t.Context()) { // each attempt ends without a response
		}
		call.Finish()
	}

	for name, row := range map[string]struct {
		serve         func(*Call)
		notices, want []byte
	}{
		"stall during an attempt": {overloaded, stall, release},
		"stall between attempts":  {timedOut, stall, release},
		"stall after pushback":    {pushedBack, stall, release},
		"restart":                 {overloaded, []byte{noticeStopping}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			agent, proxy, err := openChannel()
			check.NoError(t, err)
			kernel, log, err := openChannel() // a stand-in for the netlink socket
			check.NoError(t, err)
			t.Cleanup(func() { _, _ = agent.Close(), kernel.Close() })

			listeners := idleListeners{started: make(chan *Call, 1)}
			ended := make(chan error, 1)
			go func() { ended <- NewGate(Lease{Log: log, Agent: proxy}, listeners).Run(t.Context()) }()

			check.Must(kernel.Write(logMessage(PrefixDialed, capturedSYN("10.0.0.1:40000", "10.0.0.2:80"))))
			check.Must(kernel.Write(logMessage(PrefixCaptured, syn)))
			go row.serve(<-listeners.started)

			for _, notice := range row.notices {
				check.Must(agent.Write([]byte{notice}))
			}
			check.NoError(t, <-ended)

			if got := check.Must(io.ReadAll(agent)); !bytes.Equal(got, row.want) {
				t.Errorf("the agent received %x, want %x", got, row.want)
			}
		})
	}
}

func FuzzParseSegment(f *testing.F) {
	f.Add(capturedSYN("250.0.0.0:40000", "127.0.0.1:15001").packet())
	f.Add(capturedSYN("[fd00::]:40000", "[::1]:15001").packet())

	f.Fuzz(func(t *testing.T, packet []byte) {
		parsed, ok := parseSegment(packet)
		if !ok {
			return
		}

		if again, _ := parseSegment(parsed.packet()); again != parsed {
			t.Errorf("%+v became %+v", parsed, again)
		}
	})
}

func FuzzParseLog(f *testing.F) {
	f.Add(logMessage(PrefixCaptured, capturedSYN("250.0.0.0:40000", "127.0.0.1:15001")))

	f.Fuzz(func(t *testing.T, datagram []byte) {
		parseLog(datagram, func(prefix string, packet []byte) {
			if len(prefix)+len(packet)+headerSize > len(datagram) {
				t.Errorf("a datagram of %d bytes has the prefix %q and a packet of %d bytes", len(datagram), prefix, len(packet))
			}
		})
	})
}
