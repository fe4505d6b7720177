//go:build integration

package e2e_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sys/unix"
)

const (
	dnsRate = 5000 // queries a second
	// dnsWindow bounds the open queries: more could overflow a socket while the machine is busy.
	dnsWindow   = 100
	dnsPatience = 10 * time.Second
	// dnsRoom is enough for an answer with one address.
	dnsRoom = 192
)

// dnsLoad asks for the virtual addresses of some services at dnsRate, and prints how long the answers took. Each must have
// this many records.
func dnsLoad(h *host, what, address string, records, queries int, name func(int) string) {
	h.T.Helper()
	run := dnsRun{took: make([]time.Duration, 0, queries)}
	for i := range queries {
		m := new(dns.Msg).SetQuestion(name(i)+".virtual.mesh.", dns.TypeA)
		m.Id = uint16(i)
		query, err := m.Pack()
		if err != nil {
			h.T.Fatal(err)
		}
		run.queries, run.answers = append(run.queries, query), append(run.answers, make([]byte, dnsRoom))
	}
	runtime.GC() // or it would come during the run
	conn, err := h.udpDial(address).SyscallConn()
	if err != nil {
		h.T.Fatal(err)
	}
	if failed := conn.Control(func(fd uintptr) { err = run.exchange(int(fd)) }); failed != nil || err != nil {
		h.T.Fatal(what, failed, err)
	}
	for _, answer := range run.answers {
		var m dns.Msg
		if err := m.Unpack(answer); err != nil || len(m.Answer) != records || m.Question[0].Name != name(int(m.Id))+".virtual.mesh." {
			h.T.Fatal(what, &m, err)
		}
	}
	slices.Sort(run.took)
	at := func(permille int) time.Duration { return run.took[(queries-1)*permille/1000].Round(time.Microsecond) }
	h.T.Logf("%s, %d queries at %d/s: p50 %v, p99 %v, p99.9 %v, max %v", what, queries, dnsRate, at(500), at(990), at(999), at(1000))
}

// dnsRun has all its memory before it begins. The ID of a query is its index.
type dnsRun struct {
	queries, answers [][]byte
	took             []time.Duration
}

// exchange sends each query when it is due, and counts its time from then, however late it was sent. It waits in the kernel:
// the timers of Go are up to a millisecond late, and would send the queries in bursts.
func (r *dnsRun) exchange(fd int) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.Prctl(unix.PR_SET_TIMERSLACK, 1, 0, 0, 0); err != nil {
		return err
	}
	defer unix.Prctl(unix.PR_SET_TIMERSLACK, 0, 0, 0, 0) //nolint:errcheck // it has just worked
	began, readable := time.Now(), []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
	due := func(i int) time.Time { return began.Add(time.Duration(i) * time.Second / dnsRate) }
	for sent := 0; len(r.took) < len(r.queries); {
		got := len(r.took)
		n, err := unix.Read(fd, r.answers[got])
		if err == nil {
			r.answers[got] = r.answers[got][:n]
			r.took = append(r.took, time.Since(due(int(binary.BigEndian.Uint16(r.answers[got])))))
			continue
		}
		if !errors.Is(err, unix.EAGAIN) {
			return err
		}
		wait := dnsPatience
		if sent < len(r.queries) && sent-got < dnsWindow {
			wait = time.Until(due(sent))
		}
		if wait <= 0 {
			if _, err := unix.Write(fd, r.queries[sent]); err != nil {
				return err
			}
			sent++
		} else if n, err := unix.Ppoll(readable, new(unix.NsecToTimespec(int64(wait))), nil); err == nil && n == 0 && wait == dnsPatience {
			return fmt.Errorf("%d of %d queries got no answer", sent-got, sent)
		}
	}
	return nil
}
