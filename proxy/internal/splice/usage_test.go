package splice_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/internal/splice"
)

func TestUsageFollowsTheLastWrite(t *testing.T) {
	t.Parallel()
	const ms, none = time.Millisecond, time.Duration(-1)
	var usage splice.Usage
	for _, step := range []struct {
		what     string
		at       time.Duration
		byClient bool
		response time.Duration
	}{
		{"a greeting is not a response", 5 * ms, false, none},
		{"the start of a slow upload", 100 * ms, true, none},
		{"its end", 900 * ms, true, none},
		{"the response is timed from the last write", 903 * ms, false, 3 * ms},
		{"the rest of the response", 950 * ms, false, none},
		{"the next query", 2000 * ms, true, none},
		{"data that was read just before that query", 1999 * ms, false, none},
	} {
		response := none
		if step.byClient {
			usage.ClientWrote(step.at, 1)
		} else if took, isResponse := usage.ServerWrote(step.at, 10); isResponse {
			response = took
		}
		idle, byClient := usage.LastWrite(step.at + time.Second)
		if response != step.response || idle != time.Second || byClient != step.byClient {
			t.Errorf("%s: response time %s, idle for %s, by the client: %t", step.what, response, idle, byClient)
		}
	}
	if sent, received := usage.Sent.Load(), usage.Received.Load(); sent != 3 || received != 40 {
		t.Errorf("sent %d and received %d bytes, want 3 and 40", sent, received)
	}
}
