package meter_test

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow/meter"
)

// paceClient makes one request after another to the instance "a".
type paceClient struct {
	paces meter.Paces
	edge  *meter.Edge
	now   time.Duration
}

func newPaceClient() *paceClient {
	return &paceClient{edge: meter.New("s", "", time.Now()).Edge(meter.Link{Port: "http"})}
}

func (c *paceClient) get(target string, times int, took time.Duration) {
	path, query, _ := strings.Cut(target, "?")
	counter := c.edge.Request(path, false, &meter.Outcome{Method: "GET", Class: 2})

	for range times {
		c.now += took
		c.paces.Observe(counter.Endpoint(query), &meter.Completion{Instance: "a", Ended: c.now, Took: took, Succeeded: true})
	}
}

func (c *paceClient) pace(target, instance string) meter.Pace {
	path, query, _ := strings.Cut(target, "?")
	_, endpoint := c.edge.Endpoint("GET", path, query, false)

	return c.paces.Of(endpoint, "", instance, c.now)
}

func TestPaces(t *testing.T) {
	c := newPaceClient()
	c.get("/jobs", 2, time.Minute)
	c.get("/jobs", 100, time.Millisecond)
	c.get("/recovered", 1, time.Minute)
	c.get("/recovered", 5, time.Millisecond)
	c.get("/report", 9, 5*time.Second)
	for range 20 {
		c.get("/messages", 1, 3*time.Second)
		c.get("/messages", 3, time.Millisecond)
	}
	c.get("/rare", 1, time.Millisecond)
	c.get("/kv/1?a=1&b=2", 5, time.Millisecond)

	for target, fast := range map[string]bool{
		"/kv/2?b=3&a=4": true, "/recovered": true, "/kv/1?a=1&b=2&after=7": false, "/jobs": false, "/report": false, "/rare": false,
		"/messages": false,
	} {
		if got := c.pace(target, "a"); got.Fast != fast {
			t.Errorf("%s: got %+v", target, got)
		}
	}

	if got := c.pace("/kv/1?a&b", "a"); got.Silence > time.Second {
		t.Errorf("the instance that just responded: got %+v", got)
	}
	if got := c.pace("/kv/1?a&b", "canary"); !got.Fast || got.Silence < time.Hour {
		t.Errorf("an instance that never responded: got %+v", got)
	}
}

func TestOneOffRequestsEvictNoPace(t *testing.T) {
	c := newPaceClient()
	c.get("/users", 5, time.Millisecond)

	for i := range 20_000 {
		c.get("/scan?p"+strconv.Itoa(i), 1, time.Millisecond)
	}

	if got := c.pace("/users", "a"); !got.Fast {
		t.Errorf("got %+v", got)
	}
}

func TestMayBlock(t *testing.T) {
	for target, want := range map[string]bool{
		"/v1/kv/a?index=7": true, "/api/pods?watch=1": true, "/?WaitTimeSeconds=20": true, "/socket.io/?transport=polling": true,
		"/db/_changes": true, "/temporal.Workflow/PollActivityTaskQueue": true,
		"/": false, "/index.html": false, "/watches/7?color=red": false, "/shop.Cart/Add": false,
	} {
		path, query, _ := strings.Cut(target, "?")
		if got := meter.MayBlock(path, query); got != want {
			t.Errorf("%s: got %t", target, got)
		}
	}
}

func BenchmarkPaces(b *testing.B) {
	c := newPaceClient()
	b.ResetTimer()
	c.get("/users/7?fields=name", b.N, time.Microsecond)
}
