package multiplex_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestChannelsShareWritesButNoBytes(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // so that the channels queue
	synctest.Test(t, func(t *testing.T) {
		const channels, rounds = 32, 20
		p := newPair(t, echo)
		all := make([]*multiplex.Channel, channels)
		for i := range all {
			all[i] = p.take()
		}
		before := p.near.writes.Load()
		var clients sync.WaitGroup
		for _, c := range all {
			clients.Go(func() {
				for i := range rounds {
					exchange(t, c, strings.Repeat(rand.Text(), 1+i*i))
				}
			})
		}
		clients.Wait()
		if writes := p.near.writes.Load() - before; writes > channels*rounds/2 {
			t.Errorf("%d messages took %d writes", channels*rounds, writes)
		}
	})
}

func TestSlowChannelIsBoundedAndStallsNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		download := make([]byte, 4<<20)
		_, _ = rand.Read(download)
		var served, sent atomic.Int64
		p := newPair(t, func(c *multiplex.Channel) {
			if served.Add(1) > 1 {
				echo(c)
				return
			}
			_, _ = c.Read(make([]byte, 1))
			for rest := download; len(rest) > 0; rest = rest[1024:] {
				if _, err := c.Write(rest[:1024]); err != nil {
					return
				}
				sent.Add(1024)
			}
		})
		slow := p.take()
		check.Must(io.WriteString(slow, "?"))
		synctest.Wait()
		if got := sent.Load(); got != window {
			t.Errorf("%d bytes were sent to a channel that isn't read, want %d", got, window)
		}
		exchange(t, p.take(), "not stalled")
		if got, err := io.ReadAll(slow); err != nil || !bytes.Equal(got, download) {
			t.Errorf("got %d bytes, %v, want the %d that were sent", len(got), err, len(download))
		}
		if multiplex.Packing(p.Group) {
			t.Error("the group keeps packing after a large response")
		}
	})
}

func TestOnlyANormalCloseIsEOF(t *testing.T) {
	for name, test := range map[string]struct {
		finish func(*pair, *multiplex.Channel)
		want   error
	}{
		"close":      {func(_ *pair, c *multiplex.Channel) { _ = c.Close() }, nil},
		"half-close": {func(_ *pair, c *multiplex.Channel) { _ = c.CloseWrite() }, nil},
		"reset":      {func(_ *pair, c *multiplex.Channel) { _, _ = c.SetLinger(0), c.Close() }, multiplex.ErrReset},
		"lost link":  {func(p *pair, _ *multiplex.Channel) { _ = p.far.Close() }, multiplex.ErrLinkLost},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				accepted := make(chan *multiplex.Channel, 1)
				p := newPair(t, func(c *multiplex.Channel) {
					accepted <- c
					echo(c)
				})
				c := p.take()
				if _, err := c.Peek(); !errors.Is(err, syscall.EAGAIN) {
					t.Errorf("Peek on an idle channel: %v", err)
				}
				check.Must(io.WriteString(c, "partial"))
				synctest.Wait()
				test.finish(p, <-accepted)
				synctest.Wait()
				if got, err := io.ReadAll(c); string(got) != "partial" || !errors.Is(err, test.want) || errors.Is(err, io.EOF) {
					t.Errorf("got %q, %v, want the data and %v", got, err, test.want)
				}
				if c.Conn().Idle() || !c.Conn().PeerClosed() {
					t.Error("the channel looks open")
				}
			})
		})
	}
}

func TestDeadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		resume := make(chan struct{})
		p := newPair(t, func(c *multiplex.Channel) {
			_, _ = c.Read(make([]byte, 1))
			<-resume
			_, _ = io.WriteString(c, "late")
		})
		c, start := p.take(), time.Now()
		check.NoError(t, c.SetDeadline(start.Add(time.Second)))
		check.NoError(t, c.SetReadDeadline(start.Add(2*time.Second)))
		if n, err := c.Write(make([]byte, 2*window)); n != window || !errors.Is(err, os.ErrDeadlineExceeded) || time.Since(start) != time.Second {
			t.Errorf("Write: %d, %v after %s", n, err, time.Since(start))
		}
		if _, err := c.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) || time.Since(start) != 2*time.Second {
			t.Errorf("Read: %v after %s", err, time.Since(start))
		}
		check.NoError(t, c.SetDeadline(time.Time{}))
		close(resume)
		if got, err := io.ReadAll(c); string(got) != "late" || err != nil {
			t.Errorf("after the timeout: %q, %v", got, err)
		}
	})
}

func TestCallerThatNeverReadsIsCutOff(t *testing.T) {
	near, far := newWires()
	accepted := 0
	l := multiplex.NewLink(far, &sock.MemoryBudget{}, func(*multiplex.Channel) { accepted++ })
	go func() {
		for id := uint32(1); ; {
			var opens []byte
			for ; len(opens) < 32<<10; id++ {
				opens = append(opens, frame(open, 0, id, "")...)
			}
			if _, err := near.Write(opens); err != nil {
				return
			}
		}
	}()
	if err := l.Run(); !errors.Is(err, multiplex.ErrProtocol) || accepted != 1024 {
		t.Errorf("got %v after %d channels, want a protocol violation after 1024", err, accepted)
	}
}

func TestCutReasonBelongsToOneChannel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		accepted := make(chan *multiplex.Channel, 2)
		p := newPair(t, func(c *multiplex.Channel) {
			accepted <- c
			echo(c)
		})
		denied, other := p.take(), p.take()
		remote := <-accepted
		remote.AnnounceCut("policy-changed")
		check.NoError(t, remote.SetLinger(0))
		check.NoError(t, remote.Close())
		_, err := denied.Read(make([]byte, 1))
		if got := meshlink.AsCut(err); got == nil || !got.Remote || got.Reason != "policy-changed" || denied.Cut() == nil {
			t.Errorf("got %v, want a cut by the remote side", err)
		}
		if exchange(t, other, "still open"); other.Cut() != nil {
			t.Errorf("the other channel reports %v", other.Cut())
		}
	})
}
