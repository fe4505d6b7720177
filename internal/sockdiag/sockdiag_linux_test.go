package sockdiag_test

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/sockdiag"
	"github.com/meshd/meshd/tests/testutil/check"
)

func message(kind uint16, body []byte) []byte {
	header := make([]byte, unix.SizeofNlMsghdr, unix.SizeofNlMsghdr+len(body))
	binary.NativeEndian.PutUint32(header, uint32(cap(header)))
	binary.NativeEndian.PutUint16(header[4:], kind)

	return append(header, body...)
}

// listenerAt describes a socket that listens on port 8080.
func listenerAt(family byte, ip string) []byte {
	body := make([]byte, 72)
	copy(body, []byte{family, 10, 0, 0, 0x1f, 0x90})
	copy(body[8:], netip.MustParseAddr(ip).AsSlice())

	return message(unix.SOCK_DIAG_BY_FAMILY, body)
}

func TestParseLookup(t *testing.T) {
	t.Parallel()

	for name, tc := range map[string]struct {
		datagram []byte
		want     string
	}{
		"IPv4":         {listenerAt(unix.AF_INET, "127.0.0.1"), "127.0.0.1:8080"},
		"IPv6":         {listenerAt(unix.AF_INET6, "::9"), "[::9]:8080"},
		"not found":    {message(unix.NLMSG_ERROR, binary.NativeEndian.AppendUint32(nil, 1<<32-2)), ""},
		"unknown type": {message(77, nil), ""},
		"truncated":    {listenerAt(unix.AF_INET, "127.0.0.1")[:40], ""},
	} {
		var got string
		if socket, ok := sockdiag.ParseLookup(tc.datagram); ok {
			got = socket.Local.String()
		}

		if got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

func TestKernelReportsAConnection(t *testing.T) {
	t.Parallel()

	listener := check.Must(net.Listen("tcp4", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })

	conn := check.Must(net.Dial("tcp4", listener.Addr().String()))
	t.Cleanup(func() { _ = conn.Close() })

	local, remote := netip.MustParseAddrPort(conn.LocalAddr().String()), netip.MustParseAddrPort(conn.RemoteAddr().String())

	found := check.Must(sockdiag.Lookup(local, remote))
	if found.Remote != remote || found.State != sockdiag.Established || int(found.User) != os.Geteuid() || found.Inode == 0 {
		t.Errorf("the connection from %s to %s is %+v", local, remote, found)
	}

	listed := false
	check.NoError(t, sockdiag.Dump(unix.IPPROTO_TCP, sockdiag.Listening, func(s sockdiag.Socket) { listed = listed || s.Local == remote }))

	if !listed {
		t.Errorf("the dump lacks the listener at %s", remote)
	}

	if _, err := sockdiag.Lookup(local, netip.MustParseAddrPort("127.0.0.1:1")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("looking up a connection that doesn't exist: %v", err)
	}
}

func FuzzParseLookup(f *testing.F) {
	f.Add(listenerAt(unix.AF_INET, "127.0.0.1"))

	f.Fuzz(func(t *testing.T, datagram []byte) {
		if socket, ok := sockdiag.ParseLookup(datagram); ok != socket.Local.IsValid() {
			t.Errorf("got the address %v and ok = %v", socket.Local, ok)
		}
	})
}
