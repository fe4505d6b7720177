package audit

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/server/client"
)

const (
	// peerTimeout is how long another server may take to read its log.
	peerTimeout = 5 * time.Second
	// followInterval is how often Follow asks for new records.
	followInterval = time.Second
	// maxRemoteRecords limits the records in one response from another server.
	maxRemoteRecords = 2000
)

// A Peer sends an encoded query to another server's Log.Serve, and returns the response.
type Peer func(ctx context.Context, query []byte) ([]byte, error)

// Cluster reads the audit logs of all servers.
type Cluster struct {
	Local *Log
	// Peers returns the other servers, by name.
	Peers func() map[string]Peer
}

// logPart is a part of one server's log.
type logPart struct {
	Records []client.AuditRecord `json:"records"`
	// Last is the number of the newest record, even if it does not match the query.
	Last uint64 `json:"last"`
}

// partReader reads the log of one server.
type partReader func(context.Context, client.AuditQuery) (logPart, error)

// part reads this server's log.
func (l *Log) part(ctx context.Context, q client.AuditQuery) (logPart, error) {
	last := l.Stats().Seq // before the read, which may return more
	records, err := l.Read(ctx, q)
	return logPart{Records: records, Last: last}, err
}

// Serve responds to a query from another server's Cluster.
func (l *Log) Serve(ctx context.Context, request []byte) ([]byte, error) {
	var query client.AuditQuery
	if err := json.Unmarshal(request, &query); err != nil {
		return nil, fmt.Errorf("decode the audit query: %w", err)
	}

	part, err := l.part(ctx, query)
	if err != nil {
		return nil, err
	}

	return json.Marshal(part)
}

// readers returns a reader for each server, by name. If only is not empty, it returns just that server's reader.
func (c Cluster) readers(only string) (map[string]partReader, error) {
	all := map[string]partReader{c.Local.config.Server: c.Local.part}
	for name, call := range c.Peers() {
		all[name] = func(ctx context.Context, q client.AuditQuery) (part logPart, err error) {
			ctx, cancel := context.WithTimeout(ctx, peerTimeout)
			defer cancel()
			q.Limit = min(q.Limit, maxRemoteRecords)
			query, err := json.Marshal(&q)
			if err != nil {
				return part, fmt.Errorf("query server %s: %w", name, err)
			}
			answer, err := call(ctx, query)
			if err != nil {
				return part, err
			}
			if err := json.Unmarshal(answer, &part); err != nil {
				return part, fmt.Errorf("read the response from server %s: %w", name, err)
			}
			return part, nil
		}
	}
	if only == "" {
		return all, nil
	}
	one, ok := all[only]
	if !ok {
		return nil, &client.Error{
			Code: client.CodeNotFound, Message: fmt.Sprintf("server %q does not exist", only), Next: fmt.Sprintf("known servers: %v", slices.Sorted(maps.Keys(all))),
		}
	}
	return map[string]partReader{only: one}, nil
}

// gather reads all logs concurrently, each starting after its sequence number in after, which it updates.
func (c Cluster) gather(ctx context.Context, q client.AuditQuery, after map[string]uint64) (client.AuditLog, error) {
	readers, err := c.readers(q.Server)
	if err != nil {
		return client.AuditLog{}, err
	}
	out := client.AuditLog{Records: []client.AuditRecord{}}
	var mu sync.Mutex
	var asking sync.WaitGroup
	for name, read := range readers {
		q := q
		mu.Lock() // other servers may have responded already
		q.After = max(q.After, after[name])
		mu.Unlock()
		asking.Go(func() {
			part, err := read(ctx, q)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				out.Silent = append(out.Silent, fmt.Sprintf("%s: %v", name, err))
				return
			}
			out.Records = append(out.Records, part.Records...)
			newest := q.After
			if n := len(part.Records); n > 0 {
				newest = part.Records[n-1].Seq
			}
			if q.After == 0 || len(part.Records) < min(q.Limit, maxRemoteRecords) { // nothing was left out
				newest = max(newest, part.Last)
			}
			after[name] = newest
		})
	}
	asking.Wait()
	slices.Sort(out.Silent)
	slices.SortStableFunc(out.Records, func(a, b client.AuditRecord) int {
		if a.Server == b.Server {
			return cmp.Compare(a.Seq, b.Seq)
		}
		return a.Time.Compare(b.Time)
	})
	return out, ctx.Err()
}

// Read implements api.AuditLog.
func (c Cluster) Read(ctx context.Context, q client.AuditQuery) (client.AuditLog, error) {
	if q.After > 0 && q.Server == "" {
		return client.AuditLog{}, &client.Error{Code: client.CodeInvalid, Message: "after requires server, because each server numbers its own audit records"}
	}
	q.Limit = cmp.Or(q.Limit, defaultRecords)
	out, err := c.gather(ctx, q, map[string]uint64{})
	if q.After == 0 {
		out.Records = out.Records[max(0, len(out.Records)-q.Limit):]
	}
	return out, err
}

// defaultRecords is how many records are returned by default.
const defaultRecords = 100

// Follow implements api.AuditLog.
func (c Cluster) Follow(ctx context.Context, q client.AuditQuery, emit func(client.AuditLog) error) error {
	q.Limit = cmp.Or(q.Limit, defaultRecords)
	after := map[string]uint64{}
	tick := time.NewTicker(followInterval)
	defer tick.Stop()
	var silent []string
	for first := true; ; first = false {
		out, err := c.gather(ctx, q, after)
		if err != nil {
			return err
		}
		if first {
			out.Records = out.Records[max(0, len(out.Records)-q.Limit):]
			q.Limit = maxRemoteRecords // from now on, all records
		}
		now := out.Silent
		if slices.Equal(now, silent) {
			out.Silent = nil // already reported to the reader
		}
		silent = now
		if len(out.Records)+len(out.Silent) > 0 {
			if err := emit(out); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}
