package query

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// chunkSize is the size of the tables at which a server starts another message of its response.
const chunkSize = 512 << 10

// serveRecall handles another server's Scan. Only the last message has Done set, and a Recalled as its Detail.
func (s *Querier) serveRecall(ctx context.Context, query flow.Query, emit func([]byte) error) error {
	q, err := tally.DetailOf[tally.Question](query)
	if err != nil {
		return err
	}

	merger := tally.NewMerger(cmp.Or(q.MaxRows, tally.MaxRows))
	all, err := s.recallLocal(ctx, q, merger.Sink)
	if err != nil {
		return err
	}
	all.Truncated = merger.Truncated()

	var table tally.Encoder
	var tcp tally.TCPEncoder
	flush := func(detail []byte) error {
		chunk := flow.Answer{Detail: detail, Table: table.Take(), TCPTable: tcp.Take(), Done: detail != nil}
		raw, err := tally.EncodeAnswer(chunk)
		if err != nil {
			return err
		}

		return emit(raw)
	}

	for k, v := range merger.Rows() {
		table.Add(k, v)
		tcp.Add(k, v)

		if table.Len()+tcp.Len() >= chunkSize {
			if err := flush(nil); err != nil {
				return err
			}
		}
	}

	detail, _ := json.Marshal(all) // marshaling strings can't fail

	return flush(detail)
}

// A relayed is another server's response to a Scan.
type relayed struct {
	chunks   []flow.Answer // nil unless the response is complete
	timedOut bool
}

func askPeer(ctx context.Context, peer Peer, query []byte) relayed {
	var chunks []flow.Answer

	err := peer.relay(ctx, query, func(raw []byte) error {
		chunk, err := tally.DecodeAnswer(raw)
		chunks = append(chunks, chunk)

		return err
	})
	if err != nil {
		return relayed{timedOut: ctx.Err() != nil}
	}

	return relayed{chunks: chunks}
}

// addTo passes the rows to sink, and adds the hosts to all unless the response is corrupt.
func (r relayed) addTo(all *Recalled, sink tally.Sink) {
	if len(r.chunks) == 0 {
		return
	}

	var one Recalled
	last := &r.chunks[len(r.chunks)-1]
	if json.Unmarshal(last.Detail, &one) != nil {
		return
	}

	var scanner tally.Scanner
	for i := range r.chunks {
		if scanTables(&scanner, &r.chunks[i], sink.Route) != nil {
			return
		}
	}

	maps.Copy(all.Answered, one.Answered)
	maps.Copy(all.Late, one.Late)
	maps.Copy(all.Failed, one.Failed)
	all.Spared = append(all.Spared, one.Spared...)
	all.Truncated = all.Truncated || one.Truncated
}
