package feed

import (
	"bufio"
	"fmt"
	"maps"
	"net"
	"os"
	"slices"
	"time"
)

// writeTimeout bounds how long the other side may leave a frame unread before the session is given up.
const writeTimeout = 30 * time.Second

// conn is one end of a session. One goroutine reads, one writes.
type conn struct {
	uc net.Conn
	br *bufio.Reader
	// readLimit is the size of the largest frame that read accepts.
	readLimit int64
	// received are descriptors that arrived before the frame that they belong to. Only the reader touches them.
	received []*os.File
}

func newConn(uc net.Conn) *conn {
	c := &conn{uc: uc, readLimit: MaxFrame}
	c.br = bufio.NewReaderSize(c.reader(), 64<<10)
	return c
}

// read returns the next frame and its descriptors, which the caller owns. Only "sockets" frames have any.
func (c *conn) read() (Frame, []*os.File, error) {
	f, err := readFrame(c.br, c.readLimit)
	if err != nil {
		return Frame{}, nil, err
	}
	if f.Sockets == nil {
		return f, nil, nil
	}
	want := len(f.Sockets.Names)
	if len(c.received) < want {
		return Frame{}, nil, fmt.Errorf("%w: expected %d sockets, received %d", ErrFrame, want, len(c.received))
	}
	files := slices.Clone(c.received[:want])
	c.received = slices.Delete(c.received, 0, want)
	return f, files, nil
}

// write sends one frame with file descriptors. The caller retains ownership of them.
func (c *conn) write(f Frame, files []*os.File) error {
	data, err := AppendFrame(nil, f)
	if err != nil {
		return err
	}
	if err := c.uc.SetWriteDeadline(time.Now().Add(writeTimeout)); err != nil {
		return fmt.Errorf("send a frame: %w", err)
	}
	if len(files) > 0 {
		n, err := c.writeWithFiles(data, files)
		if err != nil {
			return err
		}
		data = data[n:]
	}
	if _, err := c.uc.Write(data); err != nil {
		return fmt.Errorf("send a frame: %w", err)
	}
	return nil
}

// writeSockets sends sockets by name, in as many frames as it takes.
func (c *conn) writeSockets(sockets map[string]*os.File) error {
	for names := range slices.Chunk(slices.Sorted(maps.Keys(sockets)), maxDescriptors) {
		files := make([]*os.File, len(names))
		for i, name := range names {
			files[i] = sockets[name]
		}
		if err := c.write(Frame{Sockets: &Sockets{Names: names}}, files); err != nil {
			return err
		}
	}
	return nil
}

// close ends the session and closes any unclaimed descriptors. Only the reader may call it, unless the reader has exited.
func (c *conn) close() {
	_ = c.uc.Close()
	closeFiles(c.received)
	c.received = nil
}

func closeFiles(files []*os.File) {
	for _, f := range files {
		_ = f.Close()
	}
}
