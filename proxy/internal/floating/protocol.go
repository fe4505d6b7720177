// Package floating finds the instance that holds an adopted address, such as one that keepalived moves between hosts. A caller's
// Tracker keeps a watch on every instance that could hold it, and the Responder on each instance's host reports changes as they happen.
// Neither needs the servers or an agent. DESIGN.md has the reasons.
//
// A watch is a mutual TLS connection that has negotiated ALPN. The caller sends one line with the IP addresses that it asks about,
// separated by spaces. The destination sends a line with those that its host has: at once, after every change, and after every ping. A
// ping is any further line from the caller.
package floating

import (
	"bufio"
	"fmt"
	"io"
	"net/netip"
	"strings"
)

// ALPN is the application protocol of address watches on the mesh port.
const ALPN = "mesh-address"

// maxLineSize fits the 1,024 addresses that an adoption can have.
const maxLineSize = 48 << 10

// ParseAddresses parses one line of the protocol, without its newline.
func ParseAddresses(line string) ([]netip.Addr, error) {
	var addresses []netip.Addr

	for field := range strings.FieldsSeq(line) {
		address, err := netip.ParseAddr(field)
		if err != nil {
			return nil, fmt.Errorf("parse an address watch: %w", err)
		}

		addresses = append(addresses, address)
	}

	return addresses, nil
}

func writeAddresses(w io.Writer, addresses []netip.Addr) error {
	var line []byte

	for _, address := range addresses {
		line = append(address.AppendTo(line), ' ')
	}

	_, err := w.Write(append(line, '\n'))

	return err
}

// receive sends each line of r to lines. It closes that channel when r fails, a line is invalid, or stop is closed.
func receive(r io.Reader, lines chan<- []netip.Addr, stop <-chan struct{}) {
	defer close(lines)

	scanner := bufio.NewScanner(r)
	scanner.Buffer(nil, maxLineSize)
	scanner.Split(scanCompleteLines)

	for scanner.Scan() {
		addresses, err := ParseAddresses(scanner.Text())
		if err != nil {
			return
		}

		select {
		case lines <- addresses:
		case <-stop:
			return
		}
	}
}

// scanCompleteLines discards a truncated last line, which would look like the loss of an address.
func scanCompleteLines(data []byte, _ bool) (advance int, line []byte, err error) {
	return bufio.ScanLines(data, false)
}
