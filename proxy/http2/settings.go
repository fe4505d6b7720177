package http2

import "encoding/binary"

// handleSettings applies the remote side's SETTINGS, or records its acknowledgment of ours.
func (c *conn) handleSettings(h frameHeader, p []byte) error {
	switch {
	case h.stream != 0:
		return errNotOnZero
	case h.flags&flagAck != 0 && len(p) != 0, len(p)%settingSize != 0:
		return errFrameSize
	case h.flags&flagAck != 0:
		c.settingsAcked = true
		c.pathWindow.acknowledged(c)
		return c.countControl()
	}
	c.gotSettings = true
	c.mu.Lock()
	for ; len(p) > 0; p = p[settingSize:] {
		if err := c.set(binary.BigEndian.Uint16(p), binary.BigEndian.Uint32(p[2:])); err != nil {
			c.mu.Unlock()
			return err
		}
	}
	c.settingAcks++
	err := c.countControlReply(headerSize)
	c.mu.Unlock()
	if err == nil {
		c.handler.onSettings()
	}
	return err
}

// set applies one setting. c.mu must be held.
func (c *conn) set(id uint16, v uint32) error {
	switch id {
	case settingTableSize:
		c.tableSize = v // the writer applies it when it sends the acknowledgment
	case settingPush:
		if v > 1 || c.isClient && v == 1 {
			return errSetting
		}
	case settingMaxStreams:
		c.peer.maxStreams = v
	case settingWindow:
		if v > maxWindow {
			return errWindow
		}
		return c.setStreamWindows(int64(v))
	case settingFrameSize: // our frames never exceed the smallest allowed value
		if v < smallestMaxFrame || v > largestMaxFrameSize {
			return errSetting
		}
	case settingHoldsBodies:
		c.peer.holdsBodies = v == 1
	case settingConnect:
		if v > 1 || v == 0 && c.peer.connect {
			return errSetting
		}
		c.peer.connect = v == 1
	}
	return nil
}

// setStreamWindows changes the windows of all streams. They may become negative (RFC 9113
// section 6.9.2).
func (c *conn) setStreamWindows(v int64) error {
	grown := v - c.peer.window
	c.peer.window = v
	for _, s := range c.streams.all() {
		if s.sendWindow += grown; s.sendWindow > maxWindow {
			return errWindow
		}
		if s.needsWindow && s.sendWindow > 0 {
			c.enqueue(s)
		}
	}
	return nil
}
