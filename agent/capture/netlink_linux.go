package capture

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
)

// tableAttribute is the attribute that names the table, in every kind of nftables message.
const tableAttribute = unix.NFTA_TABLE_NAME

// attributes are the netlink attributes of an nftables object, by type.
type attributes map[uint16][]byte

// parseAttributeList parses attributes whose types may repeat.
func parseAttributeList(data []byte) ([]syscall.NetlinkRouteAttr, error) {
	all, err := nl.ParseRouteAttr(data)
	if err != nil {
		return nil, fmt.Errorf("parse the kernel's response: %w", err)
	}

	return all, nil
}

func parseAttributes(data []byte) (attributes, error) {
	all, err := parseAttributeList(data)

	parsed := attributes{}
	for _, one := range all {
		parsed[one.Attr.Type&nl.NLA_TYPE_MASK] = one.Value
	}

	return parsed, err
}

func (a attributes) encode() (data []byte) {
	for _, kind := range slices.Sorted(maps.Keys(a)) {
		data = append(data, netlink.Encode(kind, a[kind]...)...)
	}

	return data
}

// only returns a copy that has no attributes other than the given ones.
func (a attributes) only(kinds ...uint16) attributes {
	kept := maps.Clone(a)
	maps.DeleteFunc(kept, func(kind uint16, _ []byte) bool { return !slices.Contains(kinds, kind) })

	return kept
}

func (a attributes) text(kind uint16) string { return strings.TrimSuffix(string(a[kind]), "\x00") }

// number returns a big-endian attribute of any width, or 0 if it is missing.
func (a attributes) number(kind uint16) (value uint64) {
	for _, b := range a[kind] {
		value = value<<8 | uint64(b)
	}

	return value
}

func encodeList(items ...attributes) (data []byte) {
	for _, item := range items {
		data = append(data, attributes{unix.NFTA_LIST_ELEM: item.encode()}.encode()...)
	}

	return data
}

// dump returns a table's objects of one kind, in the calling thread's network. filter may be nil.
func dump(command int, table string, filter attributes) ([]attributes, error) {
	request := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|command, unix.NLM_F_DUMP)
	request.AddData(&nl.Nfgenmsg{NfgenFamily: unix.NFPROTO_INET})
	request.AddData(nl.NewRtAttr(tableAttribute, nl.ZeroTerminated(table)))
	request.AddRawData(filter.encode())

	messages, err := request.Execute(unix.NETLINK_NETFILTER, 0)
	if errors.Is(err, nl.ErrDumpInterrupted) || errors.Is(err, unix.ENOENT) {
		return nil, errRulesetChanged
	}
	if err != nil {
		return nil, fmt.Errorf("read the nftables table %q: %w", table, err)
	}

	var objects []attributes
	for _, message := range messages {
		object, err := parseAttributes(message[min(nl.SizeofNfgenmsg, len(message)):])
		if err != nil {
			return nil, err
		}

		if object.text(tableAttribute) == table { // the kernel doesn't filter every kind
			objects = append(objects, object)
		}
	}

	return objects, nil
}

// hasTable reports whether the calling thread's network has a table in the inet family.
func hasTable(name string) bool {
	request := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_GETTABLE, 0)
	request.AddData(&nl.Nfgenmsg{NfgenFamily: unix.NFPROTO_INET})
	request.AddData(nl.NewRtAttr(tableAttribute, nl.ZeroTerminated(name)))

	_, err := request.Execute(unix.NETLINK_NETFILTER, 0)

	return err == nil
}

// openNetfilterSocket opens a socket that can own tables in the calling thread's network.
func openNetfilterSocket() (*os.File, error) { return netlink.OpenFile(unix.NETLINK_NETFILTER, 0) }

func isNetfilterSocket(file *os.File) bool {
	var domain, protocol int
	err := withDescriptor(file, func(fd int) (err error) {
		if domain, err = unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_DOMAIN); err != nil {
			return err
		}

		protocol, err = unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_PROTOCOL)

		return err
	})

	return err == nil && domain == unix.AF_NETLINK && protocol == unix.NETLINK_NETFILTER
}

func withDescriptor(file *os.File, use func(fd int) error) error {
	raw, err := file.SyscallConn()
	if err != nil {
		return err
	}

	closed := raw.Control(func(fd uintptr) { err = use(int(fd)) })

	return errors.Join(closed, err)
}

// transaction is a batch of changes to one table, which the kernel applies atomically.
type transaction struct {
	table string
	// generation, unless it is 0, makes the transaction fail with errRulesetChanged if the ruleset has another generation.
	generation uint32
	messages   []byte
}

func (t *transaction) add(command uint16, object attributes) {
	flags := uint16(unix.NLM_F_CREATE | unix.NLM_F_APPEND)
	if command == unix.NFT_MSG_DELTABLE {
		flags = 0
	}

	object[tableAttribute] = nl.ZeroTerminated(t.table)
	t.messages = append(t.messages, encodeMessage(unix.NFNL_SUBSYS_NFTABLES<<8|command, flags, object)...)
}

func encodeMessage(kind, flags uint16, object attributes) []byte {
	header := []byte{unix.NFPROTO_INET, unix.NFNETLINK_V0, 0, unix.NFNL_SUBSYS_NFTABLES}

	return netlink.AppendRequest(nil, kind, flags, append(header, object.encode()...))
}

func (t *transaction) commit(socket *os.File) error {
	batch := slices.Concat(
		encodeMessage(unix.NFNL_MSG_BATCH_BEGIN, 0, attributes{unix.NFNL_BATCH_GENID: nl.BEUint32Attr(t.generation)}),
		t.messages,
		encodeMessage(unix.NFNL_MSG_BATCH_END, 0, nil),
	)

	err := withDescriptor(socket, func(fd int) error {
		_ = readErrors(fd) // a previous agent may have been killed before it read them

		// The batch must fit in the send buffer. A user namespace doesn't allow exceeding the system's limit.
		if unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, len(batch)) != nil {
			_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUF, len(batch))
		}

		if err := unix.Sendto(fd, batch, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
			return err
		}

		return readErrors(fd)
	})

	switch {
	case errors.Is(err, unix.ERESTART):
		return errRulesetChanged
	case err != nil:
		return fmt.Errorf("update the nftables table %q: %w", t.table, err)
	default:
		return nil
	}
}

// readErrors empties a socket's queue and returns the first error in it. The kernel processes a batch during the call that
// sends it, and responds only to the messages that fail.
func readErrors(fd int) (first error) {
	var response [unix.SizeofNlMsghdr + 4]byte // the error number follows the header, and the rest is discarded

	for {
		_, _, err := unix.Recvfrom(fd, response[:], unix.MSG_DONTWAIT)

		switch {
		case errors.Is(err, unix.EAGAIN):
			return first
		case err == nil:
			err = unix.Errno(-binary.NativeEndian.Uint32(response[unix.SizeofNlMsghdr:]))
		case !errors.Is(err, unix.ENOBUFS): // ENOBUFS only means that some errors didn't fit
			return err
		}

		if first == nil || errors.Is(first, unix.ENOBUFS) {
			first = err
		}
	}
}
