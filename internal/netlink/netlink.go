// Package netlink opens the Linux kernel's netlink sockets, and encodes and parses their messages.
//
// Socket lookups and packet logs run for each connection, so this package reads into the caller's buffer and parses in place.
// The netlink libraries allocate for each message, and own the descriptor, which the agent passes to other processes.
package netlink
