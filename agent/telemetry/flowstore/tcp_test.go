package flowstore_test

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
)

func TestTCPCountsSurviveRestarts(t *testing.T) {
	h := newHost(t)
	link := meter.Link{Source: spiffe.Service("mesh.example.com", "shop", "web"), Destination: spiffe.Service("mesh.example.com", "shop", "db")}
	const seconds = 100
	for i := range seconds { // a session that was opened before the window
		c := h.meter.Edge(link).TCP(flow.Inbound)
		c.Sent(2)
		c.Response(time.Millisecond)
		c.Received(3)
		if h.pass(time.Second, 0, 0); i%30 == 29 {
			h.must(h.Save(h.now))
			h.restart()
		}
	}
	h.must(h.Save(h.now))
	h.restart()
	q := tally.Ask(flow.Window{}, h.now)
	if table, _, err := h.Read(q, h.now); err != nil || len(table) != 0 {
		t.Errorf("a question that doesn't ask for TCP counts got %d rows, %v", len(table), err)
	}
	q.TCP = true
	table, inexact, err := h.Read(q, h.now)
	h.must(err)
	flows := q.Report(table).Flows
	if len(flows) != 1 || flows[0].Sent != 2*seconds || flows[0].Received != 3*seconds || flows[0].ResponseTimes.Count() != seconds || inexact != "" {
		t.Errorf("got %+v, %q", flows, inexact)
	}
	// The other counts follow the header line.
	files, err := filepath.Glob(filepath.Join(h.dir, "*.counts"))
	if h.must(err); len(files) == 0 {
		t.Fatal("nothing was saved")
	}
	for _, file := range files {
		data, err := os.ReadFile(file)
		if h.must(err); bytes.Contains(data, []byte("mesh.example.com")) || !bytes.Contains(data, []byte(`"tcp_table":"`)) {
			t.Errorf("%s has TCP counts outside its header: %q", file, data)
		}
	}
}
