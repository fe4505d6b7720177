package load

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"golang.org/x/net/http2/hpack"
	"golang.org/x/sys/unix"
)

// alarmNumber identifies the alarm in the poller's events.
const alarmNumber = 1 << 30

// conn is an HTTP/1.1 connection, or a slot for one HTTP/2 stream at a time.
type conn struct {
	fd       int           // -1 if there is no socket
	download bool          // it carries downloads instead of the job's requests
	leading  bool          // its request is one of the batch's first, whose latency isn't recorded
	due      time.Duration // when its request should have been sent
	head     []byte        // the incomplete head of a response
	left     int           // how many bytes of the body are missing, or -1 before the head is complete
	seen     bool          // it has carried a response, whose length was checked
}

// client is the state of a session.
type client struct {
	job      Job
	poll     *poller
	alarm    alarm
	base     time.Time
	arrivals arrivals
	buf      []byte
	out      Result

	request, download []byte
	conns             []conn
	idle              []int // the connections without a request, the longest idle first
	idleDownloads     []int // the download connections without a download
	held              []int // the sockets that Job.Hold keeps open

	links   []*h2conn
	touched []*h2conn // the links with something to write
	places  []place   // by index in conns
	fields  []hpack.HeaderField
	ask     []byte // the message of a gRPC call

	// The state of the current batch.
	sent, unsent int
	under        int           // requests in flight
	downloading  int           // downloads in flight
	dueDownloads int           // downloads that wait for a connection
	next         time.Duration // when the next request is due, at a rate
	progress     time.Duration // when the last response came
}

func newClient(j Job) (c *client, err error) {
	c = &client{job: j, base: time.Now(), buf: make([]byte, 256<<10), arrivals: newArrivals(j.Rate, j.Seed)}
	c.request, c.download = get(j.Path), get(HugePath)
	if j.Request != nil {
		c.request = j.Request
	}
	c.fields, c.ask = c.head(j.Path), message(SmallLength)
	if c.poll, err = newPoller(); err != nil {
		return nil, err
	}
	if c.alarm, err = newAlarm(); err != nil {
		return nil, errors.Join(err, c.poll.close())
	}
	return c, nil
}

func get(path string) []byte {
	return fmt.Appendf(nil, "GET %s HTTP/1.1\r\nHost: api.default.mesh\r\nUser-Agent: bench\r\nAccept: */*\r\n\r\n", path)
}

func (c *client) close() error {
	errs := []error{c.poll.close(), unix.Close(c.alarm.fd)}
	for _, co := range c.conns {
		if co.fd >= 0 {
			errs = append(errs, unix.Close(co.fd))
		}
	}
	for _, fd := range c.held {
		errs = append(errs, unix.Close(fd))
	}
	for _, h := range c.links {
		errs = append(errs, unix.Close(h.fd))
	}
	return errors.Join(errs...)
}

func (c *client) now() time.Duration { return time.Since(c.base) }

// connect opens the connections that the session keeps.
func (c *client) connect() error {
	if err := c.poll.add(c.alarm.fd, alarmNumber); err != nil {
		return err
	}
	if c.job.Call != "" {
		return c.connect2()
	}
	for i := range c.job.Connections + c.job.Downloads {
		download := i >= c.job.Connections
		c.conns = append(c.conns, conn{fd: -1, download: download})
		if download {
			c.idleDownloads = append(c.idleDownloads, i)
		} else {
			c.idle = append(c.idle, i)
		}
		if download || !c.job.Reconnect {
			if err := c.redial(i); err != nil {
				return err
			}
		}
	}
	return nil
}

// redial gives a connection a new socket, and closes or holds the old one.
func (c *client) redial(i int) (err error) {
	co := &c.conns[i]
	if co.fd >= 0 && c.job.Hold {
		c.held = append(c.held, co.fd)
		err = c.poll.remove(co.fd)
	} else if co.fd >= 0 {
		err = unix.Close(co.fd)
	}
	if co.fd, co.seen = -1, false; err != nil {
		return err
	}
	fd, err := dial(c.job.Address, c.job.Greet)
	if err != nil {
		return err
	}
	co.fd = fd
	if c.job.Reset {
		if err := unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}); err != nil {
			return err
		}
	}
	return c.poll.add(fd, i)
}

// dispatch sends the requests that are due, as long as a connection is idle. At a rate, it sets the alarm for the next one.
func (c *client) dispatch() error {
	for c.unsent > 0 && len(c.idle) > 0 {
		now := c.now()
		due := now
		if c.job.Rate > 0 {
			if due = c.next; due > now {
				return c.alarm.set(due - now)
			}
			c.next += c.arrivals.gap()
			c.out.Lateness = append(c.out.Lateness, now-due)
		}
		i := c.idle[0]
		c.idle = slices.Delete(c.idle, 0, 1)
		c.conns[i].due, c.conns[i].leading = due, c.sent < c.job.Lead
		if c.job.DownloadEvery > 0 && c.sent%c.job.DownloadEvery == c.job.Lead {
			c.dueDownloads++
		}
		c.sent, c.unsent, c.under = c.sent+1, c.unsent-1, c.under+1
		if err := c.send(i); err != nil {
			return err
		}
	}
	return nil
}

// startDownloads starts the downloads that are due, as long as a download connection is idle.
func (c *client) startDownloads() error {
	for c.dueDownloads > 0 && len(c.idleDownloads) > 0 {
		i := c.idleDownloads[0]
		c.idleDownloads = slices.Delete(c.idleDownloads, 0, 1)
		c.dueDownloads--
		if err := c.send(i); err != nil {
			return err
		}
	}
	return nil
}

// send sends a request on an idle connection.
func (c *client) send(i int) error {
	co, request := &c.conns[i], c.request
	switch {
	case c.job.Call != "":
		co.left = c.job.Length
		return c.send2(i)
	case co.download:
		request = c.download
		c.downloading++
	case c.job.Reconnect:
		if err := c.redial(i); err != nil {
			return err
		}
	}
	co.left = -1
	n, err := write(co.fd, request)
	if err == nil && n < len(request) {
		err = errors.New("the socket accepted only part of the request")
	}
	if err != nil {
		return fmt.Errorf("send to %s: %w", c.job.Address, err)
	}
	return nil
}

// receive reads what has arrived on a connection.
func (c *client) receive(i int) error {
	if c.job.Call != "" {
		return c.receive2(i)
	}
	co := &c.conns[i]
	n, err := read(co.fd, c.buf)
	if err == errAgain { //nolint:errorlint // our own, never wrapped
		return nil
	}
	if err == nil && n == 0 {
		err = errors.New("the connection was closed")
	}
	if err != nil {
		return fmt.Errorf("receive from %s: %w", c.job.Address, err)
	}
	c.out.Bytes += int64(n)

	var whole bool
	switch {
	case co.download:
		whole, err = co.take(c.buf[:n], HugeLength)
	case c.job.Reply != nil:
		whole, err = co.takeReply(c.buf[:n], c.job.Reply)
	default:
		whole, err = co.take(c.buf[:n], c.job.Length)
	}
	if err != nil || !whole {
		return err
	}
	return c.answered(i)
}

// answered records a complete response. Unpaced downloads repeat until the batch's last request has its response.
func (c *client) answered(i int) error {
	co := &c.conns[i]
	if co.download {
		c.downloading--
		c.idleDownloads = append(c.idleDownloads, i)
		if c.job.DownloadEvery == 0 && c.unsent+c.under > 0 {
			c.dueDownloads++
		}
		return c.startDownloads()
	}
	c.progress = c.now()
	c.under--
	c.out.Requests++
	if !co.leading {
		c.out.Latencies = append(c.out.Latencies, c.progress-co.due)
	}
	c.idle = append(c.idle, i)
	return nil
}

// take takes bytes of a response whose body should have so many, and tells
// whether it is complete.
func (co *conn) take(data []byte, length int) (whole bool, err error) {
	if co.left < 0 {
		if len(co.head) > 0 {
			co.head = append(co.head, data...)
			data = co.head
		}
		end := bytes.Index(data, []byte("\r\n\r\n"))
		if end < 0 {
			co.head = append(co.head[:0:0], data...)
			return false, nil
		}
		if err := co.check(data[:end+2], length); err != nil {
			return false, err
		}
		co.head, co.left = nil, length
		data = data[end+4:]
	}
	co.left -= len(data)
	if co.left < 0 {
		return false, fmt.Errorf("a response has %d bytes more than the %d that it should have", -co.left, length)
	}
	return co.left == 0, nil
}

// check looks at a response's head: closely at the first of a connection.
func (co *conn) check(head []byte, length int) error {
	if !bytes.HasPrefix(head, []byte("HTTP/1.1 200 ")) {
		return fmt.Errorf("not a 200 response: %q", head)
	}
	if co.seen {
		return nil
	}
	co.seen = true
	for line := range bytes.Lines(head) {
		name, value, _ := bytes.Cut(line, []byte(":"))
		if !bytes.EqualFold(name, []byte("content-length")) {
			continue
		}
		if got := string(bytes.TrimSpace(value)); got != strconv.Itoa(length) {
			return fmt.Errorf("a response of %s bytes, want %d", got, length)
		}
		return nil
	}
	return fmt.Errorf("a response without a length: %q", head)
}
