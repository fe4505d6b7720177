package flow

import (
	"cmp"
	"encoding/json"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Answer is one chunk of the response to a Query. A response can have any number of chunks.
type Answer struct {
	// Records are in order of completion. Historical records are sorted newest first.
	Records []Record `json:"records,omitempty"`
	// Sample is the response to an Edges query.
	Sample *Sample `json:"sample,omitempty"`
	// Stacks is the next part of the response to a Stacks query.
	Stacks string `json:"stacks,omitempty"`
	// Unreachable and Failing are the response to an Unreachable query: the instances
	// ejected for connection failures and for bad responses, respectively.
	Unreachable []Endpoint `json:"unreachable,omitempty"`
	Failing     []Endpoint `json:"failing,omitempty"`
	// Detail is the response to a Batches or Memory query. Table holds the counts.
	Detail json.RawMessage `json:"detail,omitempty"`
	Table  []byte          `json:"table,omitempty"`
	// TCPTable holds the TCP counts. In the response to a Batches query, it holds the open sessions.
	TCPTable []byte `json:"tcp_table,omitempty"`
	// Waiting holds the waiting requests in the response to a Batches query.
	Waiting []WaitingGroup `json:"waiting,omitempty"`
	// Dropped is the number of records dropped since the last chunk because the reader is too slow.
	Dropped uint64 `json:"dropped,omitempty"`
	// Caught reports that all historical records have been sent. Kept describes how far back they go.
	Caught bool `json:"caught,omitempty"`
	Kept   Kept `json:"kept,omitzero"`
	// Hosts is the number of hosts queried. Silent lists the ones that did not respond in time.
	Hosts  int      `json:"hosts,omitempty"`
	Silent []string `json:"silent,omitempty"`
	// Done marks the end of the response. Error explains why it is incomplete.
	Done  bool   `json:"done,omitempty"`
	Error string `json:"error,omitempty"`
	// ErrorCode classifies Error.
	ErrorCode ErrorCode `json:"error_code,omitempty"`
}

// Endpoint is an ejected instance.
type Endpoint struct {
	Service  catalog.Name `json:"service"`
	Node     string       `json:"node"`
	Address  string       `json:"address"`
	Instance string       `json:"instance,omitempty"`
	// Reason is a balance.Reason.
	Reason string `json:"reason,omitempty"`
	// Cause describes the last failure that counted toward the ejection.
	Cause string `json:"cause,omitempty"`
	// Failure classifies Cause if Reason is "connect-failed".
	Failure Failure `json:"failure,omitempty"`
}

// MaxRecords is the maximum number of records in a chunk.
const MaxRecords = 256

// Pieces splits a into chunks of at most MaxRecords records.
func (a Answer) Pieces() []Answer {
	var out []Answer
	for len(a.Records) > MaxRecords {
		out = append(out, Answer{Records: a.Records[:MaxRecords]})
		a.Records = a.Records[MaxRecords:]
	}
	return append(out, a)
}

// Kept describes a proxy's retention of records for traffic that it did not forward.
type Kept struct {
	// Records is the maximum number of denials retained.
	Records int `json:"records"`
	// Since is the time of the oldest record, or zero if none has been dropped.
	Since time.Time `json:"since,omitzero"`
}

// Worse combines k and o, taking the shorter retention for each field.
func (k Kept) Worse(o Kept) Kept {
	if k.Records == 0 || o.Records != 0 && o.Records < k.Records {
		k.Records = o.Records
	}
	if k.Since.Before(o.Since) {
		k.Since = o.Since
	}
	return k
}

// Newest sorts records newest first, and returns at most limit of them. A limit of 0 means no limit.
func Newest(records []Record, limit int) []Record {
	slices.SortStableFunc(records, func(a, b Record) int {
		return cmp.Or(b.Time.Compare(a.Time), cmp.Compare(a.Node, b.Node), cmp.Compare(a.ErrorID, b.ErrorID))
	})
	if limit > 0 && len(records) > limit {
		records = records[:limit]
	}
	return records
}
