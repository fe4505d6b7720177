package main

import (
	"errors"
	"time"

	"github.com/meshd/meshd/tests/bench/load"
)

// closeTime lets the proxies close a burst's connections before the turn ends.
const closeTime = 40 * time.Millisecond

// burstClient is a [client] that closes all connections after each batch, and pauses before the next.
type burstClient struct {
	job   load.Job
	pause time.Duration
	next  time.Time
	out   load.Result
}

// Run implements client.
func (c *burstClient) Run(requests int) error {
	time.Sleep(time.Until(c.next))

	session, err := c.job.Open()
	if err != nil {
		return err
	}
	err = errors.Join(session.Run(requests), session.Close())
	c.next = time.Now().Add(c.pause)
	time.Sleep(closeTime)

	burst := session.Take()
	c.out.Requests += burst.Requests
	c.out.Bytes += burst.Bytes
	c.out.Busy += burst.Busy
	c.out.Latencies = append(c.out.Latencies, burst.Latencies...)
	return err
}

// Take implements client.
func (c *burstClient) Take() load.Result {
	out := c.out
	c.out = load.Result{}
	return out
}

// Close implements client.
func (*burstClient) Close() error { return nil }
