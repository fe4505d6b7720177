package traffic

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
)

var recordColumns = []string{
	"TIME", "SOURCE", "DESTINATION", "REQUEST", "RESULT", "TOOK", "ID", "SIDE", "NODE", "INSTANCE", "PEER", "SENT", "RECEIVED", "INTENTION", "CAUSE",
}

// recordWide is the index of the first column that only -o wide shows.
const recordWide = 7

// A recordStream prints records one by one.
type recordStream struct{ cli.Stream }

func newRecordStream(a *cli.App) *recordStream {
	// These widths fit most values, so that columns rarely shift.
	widths := []int{12, 12, 12, 24, 14, 7, 6, 8, 8, 8, 17, 6, 8, 12}
	return &recordStream{cli.Stream{App: a, Columns: recordColumns, Wide: recordWide, Widths: widths}}
}

func (s *recordStream) print(r *flow.Record) error {
	return s.Print(recordName(r), recordRow(s.Peers, r, s.Format == "csv"), r)
}

func recordName(r *flow.Record) string {
	if r.ErrorID != "" {
		return "id:" + r.ErrorID
	}
	return string(r.Kind) + "/" + flow.Short(r.Source, "") + "/" + flow.Short(r.Destination, "")
}

// recordRow formats a record as a table row. With exact set, as for CSV, timestamps and identities aren't abbreviated.
func recordRow(names cli.Peers, r *flow.Record, exact bool) []string {
	source, destination, at := names.Short(r.Source, ""), names.Short(r.Destination, ""), r.Time.Local().Format("15:04:05.000")
	if r.Destination.IsZero() && r.Verdict == flow.Denied && r.Authority != "" { // an external hostname with no egress rule
		destination = r.Authority
	}
	if r.Verdict == flow.Refused && r.Direction == flow.Outbound { // an ingress gateway rejected its client's request
		source, destination = "(client)", source
	}
	if exact {
		source, destination, at = r.Source.String(), r.Destination.String(), r.Time.UTC().Format(time.RFC3339Nano)
	}
	request := "TCP"
	if r.Kind == flow.HTTP {
		request = strings.TrimSpace(r.Method + " " + r.Path)
		if request == "" {
			request = "HTTP"
		}
	}
	return []string{
		at, source, destination, request, result(r), took(r), r.ErrorID, string(r.Direction), r.Node, r.Endpoint, r.Peer,
		strconv.FormatInt(r.Sent, 10), strconv.FormatInt(r.Received, 10), r.Intention, r.Cause,
	}
}

// result summarizes a record's outcome in a word or two.
func result(r *flow.Record) string {
	var words []string
	if status := r.StatusText(); status != "" {
		words = append(words, status)
	}
	switch {
	case r.Verdict == flow.Refused:
		words = append(words, "refused", r.Reason)
	case r.Reason != "":
		words = append(words, r.Reason)
	case r.Opened:
		words = append(words, "opened")
	case r.Kind == flow.TCP:
		words = append(words, "closed")
	case r.Status == 0:
		words = append(words, "no response")
	}
	if r.Observed.Would != "" {
		words = append(words, "(would "+r.Observed.Would+")")
	}
	if process := r.Stranger(); process != "" {
		words = append(words, "to", process)
	}
	return strings.Join(words, " ")
}

func took(r *flow.Record) string {
	d := time.Duration(r.DurationMS * float64(time.Millisecond))
	switch {
	case d < time.Millisecond:
		return fmt.Sprintf("%.2fms", r.DurationMS)
	case d < time.Second:
		return fmt.Sprintf("%.1fms", r.DurationMS)
	default:
		return d.Round(10 * time.Millisecond).String()
	}
}
