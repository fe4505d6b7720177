package load

import (
	"errors"
	"fmt"
)

// Session is a client that keeps its connections open between batches of requests, so that
// servers can take turns every few milliseconds. It is for one goroutine.
type Session struct{ c *client }

// Open connects as the job says, and sends no request yet. It ignores the job's rate, window,
// processes and counters. The caller must close the session.
func (j Job) Open() (*Session, error) {
	c, err := newClient(j)
	if err != nil {
		return nil, err
	}
	c.session = true
	if err := c.connect(); err != nil {
		return nil, errors.Join(err, c.close())
	}
	return &Session{c}, nil
}

// Run sends exactly this many requests, on all connections at once, and returns when it has
// every response. It blocks its thread. After an error, the session can only be closed.
func (s *Session) Run(requests int) error {
	c := s.c
	for progress := c.now(); requests > 0 || c.under > 0; {
		batch := min(requests, len(c.idle))
		for _, i := range c.idle[:batch] {
			if c.job.Reconnect && c.conns[i].seen {
				if err := c.reconnect(i); err != nil {
					return err
				}
			}
			if err := c.send(i, 0); err != nil {
				return err
			}
		}
		requests, c.idle = requests-batch, append(c.idle[:0], c.idle[batch:]...)
		if err := c.flush(); err != nil {
			return err
		}
		events, err := c.poll.wait(100)
		if err != nil {
			return err
		}
		if len(events) > 0 {
			progress = c.now()
		} else if c.now()-progress > c.patience() {
			return fmt.Errorf("%d requests to %s got no response within %s", c.under, c.job.Address, c.patience())
		}
		for _, e := range events {
			if err := c.receive(int(e.Fd)); err != nil {
				return err
			}
		}
	}
	return nil
}

// Close closes the connections.
func (s *Session) Close() error { return s.c.close() }
