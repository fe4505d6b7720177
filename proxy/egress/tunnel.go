package egress

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/proxy/detect"
)

// The numbers of SOCKS5 (RFC 1928).
const (
	socksVersion, socksConnect         = 5, 1
	socksNoLogin, socksNoMethod        = 0, 0xff
	socksIPv4, socksName, socksIPv6    = 1, 3, 4
	socksGranted, socksNotAllowed      = 0, 2
	socksUnreachable, socksUnsupported = 4, 7
)

// SOCKS4 is recognized only to reject it. Parsed as HTTP, its request would never end, and the client would hang.
const socks4Version, socks4Rejected = 4, 91

const (
	connectMethod = "CONNECT "
	// TunnelPrefix is how many bytes IsTunnel needs at most.
	TunnelPrefix = len(connectMethod)
	maxHead      = 8 << 10
)

// IsTunnel reports whether a client that begins with these bytes asks for a tunnel.
func IsTunnel(first []byte) bool {
	return len(first) > 0 && (first[0] == socksVersion || first[0] == socks4Version) || bytes.HasPrefix(first, []byte(connectMethod))
}

// Tunnel is a CONNECT or SOCKS5 request that is waiting for a response.
type Tunnel struct {
	Target
	client io.Writer
	socks  bool
}

// ReadTunnel reads the request without consuming further bytes, because some clients don't wait
// for the response. It sends the error response for a bad request itself.
func ReadTunnel(client io.ReadWriter) (t Tunnel, err error) {
	in := &exact{r: client}
	first := in.take(1)
	if t = (Tunnel{client: client, socks: first[0] == socksVersion}); first[0] == socks4Version {
		t.send([]byte{0, socks4Rejected, 0, 0, 0, 0, 0, 0})
		return t, errors.New("SOCKS4 is not supported: use socks5h://")
	}
	if t.socks {
		t.Target, err = t.readSOCKS(in)
	} else if t.Target, err = in.connect(first); err != nil {
		t.answer("400 Bad Request", "bad-request", err.Error())
	}
	return t, err
}

func (t Tunnel) readSOCKS(in *exact) (Target, error) {
	if methods := in.take(int(in.take(1)[0])); in.err != nil || !slices.Contains(methods, socksNoLogin) {
		t.send([]byte{socksVersion, socksNoMethod})
		return Target{}, errors.New("the SOCKS5 client requires authentication, which is not supported")
	}
	t.send([]byte{socksVersion, socksNoLogin})
	command := in.take(3)
	target, err := in.address()
	if command[0] != socksVersion || command[1] != socksConnect {
		t.reply(socksUnsupported)
		return Target{}, errors.New("only the SOCKS5 CONNECT command is supported")
	}
	if err != nil {
		t.reply(socksUnreachable)
	}
	return target, err
}

// Grant tells the client that the tunnel is established.
func (t Tunnel) Grant() {
	if t.socks {
		t.reply(socksGranted)
	} else {
		t.send([]byte("HTTP/1.1 200 Connection established\r\n\r\n"))
	}
}

// Refuse tells the client that it is denied, or else that the target can't be reached. reason
// is a token, detail a line of text.
func (t Tunnel) Refuse(denied bool, reason, detail string) {
	status, code := "503 Service Unavailable", byte(socksUnreachable)
	if denied {
		status, code = "403 Forbidden", socksNotAllowed
	}
	if t.socks {
		t.reply(code)
	} else {
		t.answer(status, reason, detail)
	}
}

func (t Tunnel) reply(code byte) { t.send([]byte{socksVersion, code, 0, socksIPv4, 0, 0, 0, 0, 0, 0}) }

func (t Tunnel) answer(status, reason, detail string) {
	body := reason + ": " + detail + "\n"
	t.send(fmt.Appendf(nil, "HTTP/1.1 %s\r\nmesh-error: %s\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: %d\r\nconnection: close\r\n\r\n%s",
		status, reason, len(body), body))
}

func (t Tunnel) send(b []byte) { _, _ = t.client.Write(b) } // the next read finds a client that has gone

// ReadHello reads only the records that contain the TLS ClientHello. It returns them along with the server name, if any.
func ReadHello(r io.Reader) (hello []byte, serverName string, err error) {
	in := &exact{r: r}
	for n := detect.Missing(nil); n > 0 && in.err == nil && detect.Of(hello) != detect.Opaque; n = detect.Missing(hello) {
		hello = append(hello, in.take(n)...)
	}
	if in.err != nil || detect.Of(hello) != detect.TLS {
		return nil, "", errors.New(`the client sent neither HTTP nor TLS; for other protocols, set protocol = "tcp" in the egress rule`)
	}
	name, _ := detect.ServerName(hello)
	return hello, string(name), nil
}

// exact reads no more than it is asked for. After an error it yields zeros.
type exact struct {
	r   io.Reader
	err error
}

func (e *exact) take(n int) []byte {
	b := make([]byte, n)
	if e.err == nil {
		_, e.err = io.ReadFull(e.r, b)
	}
	return b
}

func (e *exact) address() (Target, error) {
	var host string
	switch e.take(1)[0] {
	case socksIPv4:
		host = netip.AddrFrom4([4]byte(e.take(4))).String()
	case socksIPv6:
		host = netip.AddrFrom16([16]byte(e.take(16))).String()
	case socksName:
		host = string(e.take(int(e.take(1)[0])))
	default:
		return Target{}, errors.New("the connection does not specify a host: connect through forward_proxy instead of an upstream")
	}
	port := binary.BigEndian.Uint16(e.take(2))
	if e.err != nil {
		return Target{}, fmt.Errorf("read the target: %w", e.err)
	}
	return NewTarget(host, port)
}

// firstLine reads the rest of an HTTP head, and returns its first line. It returns false if the head is incomplete or too large.
func (e *exact) firstLine(head []byte) (string, bool) {
	end := []byte("\r\n\r\n")
	for !bytes.HasSuffix(head, end) {
		seen := len(end) - 1
		for !bytes.HasSuffix(head, end[:seen]) {
			seen--
		}
		if head = append(head, e.take(len(end)-seen)...); e.err != nil || len(head) > maxHead {
			return "", false
		}
	}
	line, _, _ := strings.Cut(string(head), "\r\n")
	return line, true
}

// connect reads the rest of a CONNECT head. The headers aren't forwarded, so only the request line matters.
func (e *exact) connect(head []byte) (Target, error) {
	line, ok := e.firstLine(head)
	if !ok {
		return Target{}, errors.New("the CONNECT request headers are incomplete or larger than 8 KiB")
	}
	rest, ok := strings.CutPrefix(line, connectMethod)
	authority, version, _ := strings.Cut(rest, " ")
	if !ok || version != "HTTP/1.1" && version != "HTTP/1.0" {
		return Target{}, errors.New("invalid request line: expected CONNECT host:port HTTP/1.1")
	}
	return ParseTarget(authority, 0)
}
