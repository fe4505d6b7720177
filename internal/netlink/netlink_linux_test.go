package netlink_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
	"github.com/meshd/meshd/tests/testutil/check"
)

func message(kind uint16, body ...byte) []byte { return netlink.AppendRequest(nil, kind, 0, body) }

// describe lists the messages and attributes of a datagram, and how it ends.
func describe(datagram []byte) string {
	var parts []string

	err := netlink.Parse(datagram, func(kind uint16, body []byte) {
		parts = append(parts, fmt.Sprint("message ", kind))

		for kind, value := range netlink.Attributes(body, 0) {
			parts = append(parts, fmt.Sprintf("%d=%s", kind, value))
		}
	})
	if err != nil {
		parts = append(parts, err.Error())
	}

	return strings.Join(parts, ", ")
}

func TestParse(t *testing.T) {
	t.Parallel()

	attributes := slices.Concat(netlink.Encode(1, 'a'), netlink.Encode(2|unix.NLA_F_NESTED, []byte("bcdef")...))

	for want, datagram := range map[string][]byte{
		"message 20, 1=a, 2=bcdef":                  message(20, attributes...),
		"message 20, 1=a":                           message(20, attributes[:12]...),
		"message 20, message 21":                    slices.Concat(message(20), message(21)),
		"the kernel's netlink message is truncated": message(20, attributes...)[:20],
	} {
		if got := describe(datagram); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestRequest(t *testing.T) {
	t.Parallel()

	fd := check.Must(netlink.Open(unix.NETLINK_ROUTE))
	t.Cleanup(func() { _ = unix.Close(fd) })

	buffer := make([]byte, netlink.MaxDatagram)

	// The second request would read any message that the first one left behind.
	for range 2 {
		var names []string

		check.NoError(t, netlink.Request(fd, buffer, unix.RTM_GETLINK, unix.NLM_F_DUMP, make([]byte, unix.SizeofIfInfomsg), func(_ uint16, body []byte) {
			names = append(names, unix.ByteSliceToString(netlink.Attribute(body, unix.SizeofIfInfomsg, unix.IFLA_IFNAME)))
		}))

		if !slices.Contains(names, "lo") {
			t.Errorf("the interfaces %q lack the loopback interface", names)
		}
	}

	missing := slices.Concat(make([]byte, unix.SizeofIfInfomsg), netlink.Encode(unix.IFLA_IFNAME, []byte("missing\x00")...))
	if err := netlink.Request(fd, buffer, unix.RTM_GETLINK, unix.NLM_F_ACK, missing, func(uint16, []byte) {}); !errors.Is(err, unix.ENODEV) {
		t.Errorf("requesting an interface that doesn't exist: %v", err)
	}
}

func FuzzParse(f *testing.F) {
	f.Add(message(20, netlink.Encode(1, 'a')...))

	f.Fuzz(func(t *testing.T, datagram []byte) {
		size := 0

		_ = netlink.Parse(datagram, func(_ uint16, body []byte) {
			for _, value := range netlink.Attributes(body, 0) {
				size += len(value)
			}
		})
		if size > len(datagram) {
			t.Errorf("got %d bytes of values from a datagram of %d", size, len(datagram))
		}
	})
}
