//go:build integration

package differential_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"

	"github.com/meshd/meshd/tests/testutil/check"
)

// arrivals counts how often each message of a workload has arrived, by its number.
type arrivals map[int]int

// inbox is the application's record of numbered messages.
type inbox struct {
	mu         sync.Mutex
	total      int
	byWorkload map[string]arrivals
}

// record counts a message, which is written as WORKLOAD/NUMBER.
func (in *inbox) record(message string) error {
	workload, digits, _ := strings.Cut(message, "/")
	number, err := strconv.Atoi(digits)
	if err != nil {
		return fmt.Errorf("parse the message %q: %w", message, err)
	}

	in.mu.Lock()
	defer in.mu.Unlock()

	if in.byWorkload == nil {
		in.byWorkload = map[string]arrivals{}
	}
	if in.byWorkload[workload] == nil {
		in.byWorkload[workload] = arrivals{}
	}
	in.byWorkload[workload][number]++
	in.total++
	return nil
}

func (in *inbox) count() int {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.total
}

func (in *inbox) list(output io.Writer) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	return json.NewEncoder(output).Encode(in.byWorkload)
}

func (s *site) countMessages() (count int) {
	s.query("count-messages", &count)
	return count
}

func (s *site) listMessages() (byWorkload map[string]arrivals) {
	s.query("list-messages", &byWorkload)
	return byWorkload
}

// query runs an operation of the application, and decodes its JSON output.
func (s *site) query(operation string, result any) {
	ctx, cancel := context.WithTimeout(s.t.Context(), check.Timeout)
	defer cancel()

	output, err := s.controlClient(ctx).call(ctx, operation, http.NoBody)
	check.NoError(s.t, err)
	check.NoError(s.t, json.Unmarshal([]byte(output), result))
}
