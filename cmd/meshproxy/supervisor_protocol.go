package meshproxy

import (
	"encoding/json"
	"net"
	"time"

	"github.com/meshd/meshd/proxy/feed"
)

// An old process listens on a socket in the state directory, and the active process connects to it. Both send JSON values. They may
// run different releases, so fields can only be added.
const (
	oldSocketPrefix = "old-"
	// messageTimeout limits each connection attempt and write.
	messageTimeout = 5 * time.Second
)

// supervisorMessage is a message from the active process to an old one.
type supervisorMessage struct {
	Hello *supervisorHello `json:"hello,omitempty"`
	Close *closeOrder      `json:"close,omitempty"`
	// Recorded acknowledges a final report.
	Recorded bool `json:"recorded,omitempty"`
}

// supervisorHello is the first message on a connection.
type supervisorHello struct {
	Version string `json:"version"`
	// HasCounters is false if the process's earlier reports were lost in a crash.
	HasCounters bool `json:"has_counters"`
}

// closeOrder makes an old process close its sessions gradually. It never extends a deadline.
type closeOrder struct {
	Cause  feed.DeadlineCause `json:"cause"`
	Within time.Duration      `json:"within"`
	// Stop means that the whole service is stopping, so idle connections close immediately.
	Stop bool `json:"stop,omitempty"`
}

func stopOrder(within time.Duration) closeOrder {
	return closeOrder{Cause: feed.DeadlineStop, Within: within, Stop: true}
}

func unsupervisedOrder(within time.Duration) closeOrder {
	return closeOrder{Cause: feed.DeadlineUnsupervised, Within: within, Stop: true}
}

// oldReport is a message from an old process to the active one.
type oldReport struct {
	ReplacedAt time.Time `json:"replaced_at"`
	Deadline   time.Time `json:"deadline,omitzero"`
	// Counters replaces the process's previous counters. It is nil if they are unchanged.
	Counters []byte `json:"counters"`
	// Drained is set once the process has no connections left.
	Drained bool `json:"drained,omitempty"`
	// Final means that the process exits once the report is acknowledged.
	Final bool `json:"final,omitempty"`
}

func writeMessage(conn net.Conn, message any) error {
	if err := conn.SetWriteDeadline(time.Now().Add(messageTimeout)); err != nil {
		return err
	}

	return json.NewEncoder(conn).Encode(message)
}
