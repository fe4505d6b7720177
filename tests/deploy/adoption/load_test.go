//go:build integration

package adoption_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	clientsPerPage = 2
	loadInterval   = 250 * time.Millisecond
)

// page is something that clients outside the mesh request.
type page struct {
	method, machine string
	// portAndPath follows the machine's address in the URL.
	portAndPath string
	// content is a part of every correct response.
	content string
}

// result is the outcome of one request.
type result struct {
	page       page
	start, end time.Time
	status     int // 0 without a response
	body       string
	err        error
}

// String describes a failed request.
func (r result) String() string {
	took := r.end.Sub(r.start).Round(time.Millisecond)

	return fmt.Sprintf("%s %s after %s: %v", r.start.Format(time.StampMilli), r.page.portAndPath, took, r.err)
}

// fetch requests a page on a new connection, so that nothing is retried.
func (s *site) fetch(p page) result {
	r := result{page: p, start: time.Now()}
	r.status, r.body, r.err = s.roundTrip(p.method, "http://"+s.machines[p.machine].Address+p.portAndPath)
	r.end = time.Now()

	if r.err == nil && (r.status != http.StatusOK || !strings.Contains(r.body, p.content)) {
		r.err = fmt.Errorf("status %d: %.300q", r.status, r.body)
	}

	return r
}

func (s *site) roundTrip(method, url string) (status int, body string, err error) {
	client := &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext:       func(_ context.Context, _, address string) (net.Conn, error) { return s.outsider.Dial(address) },
	}}

	response, err := client.Do(check.Must(http.NewRequest(method, url, nil)))
	if err != nil {
		return 0, "", err
	}
	defer func() { _ = response.Body.Close() }()

	read, err := io.ReadAll(response.Body)

	return response.StatusCode, string(read), err
}

func (s *site) fetchAll(pages []page) error {
	var all error
	for _, p := range pages {
		all = errors.Join(all, s.fetch(p).err)
	}

	return all
}

// load is a group of clients that request pages until they are stopped.
type load struct {
	cancel  context.CancelFunc
	clients sync.WaitGroup

	mu       sync.Mutex
	requests int
	failures []result
}

func (s *site) startLoad(t *testing.T, pages []page) *load {
	t.Helper()

	ctx, cancel := context.WithCancel(t.Context())
	l := &load{cancel: cancel}
	t.Cleanup(l.stop)

	for _, p := range pages {
		for range clientsPerPage {
			l.clients.Go(func() {
				for tick := time.Tick(loadInterval); ctx.Err() == nil; <-tick {
					s.reloading.RLock()
					l.record(s.fetch(p))
					s.reloading.RUnlock()
				}
			})
		}
	}

	return l
}

func (l *load) record(r result) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.requests++
	if r.err != nil {
		l.failures = append(l.failures, r)
	}
}

func (l *load) completed() int {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.requests
}

// await returns once n more requests have ended.
func (l *load) await(t *testing.T, n int) {
	t.Helper()

	target := l.completed() + n
	check.Eventually(t, "the clients make more requests", func() bool { return l.completed() >= target })
}

// stop waits for the requests in progress. Afterward, the fields no longer change.
func (l *load) stop() {
	l.cancel()
	l.clients.Wait()
}

// describe lists the first few failures.
func describe(failures []result) string {
	var text strings.Builder
	for _, failure := range failures[:min(len(failures), 8)] {
		text.WriteString("\n" + failure.String())
	}

	return text.String()
}

// underLoad runs steps while clients use the application. It fails the test if a request or a background job fails.
func (s *site) underLoad(t *testing.T, app application, phase string, steps func()) {
	t.Helper()

	failuresBefore := s.loggedFailures(app)
	l := s.startLoad(t, app.pages)

	defer func() {
		l.stop()

		t.Logf("%s: %d of %d requests failed", phase, len(l.failures), l.requests)
		if len(l.failures) > 0 || l.requests == 0 {
			t.Errorf("%s: the first failures:%s", phase, describe(l.failures))
		}

		for name, log := range s.loggedFailures(app) {
			if log != failuresBefore[name] {
				t.Errorf("%s: %s logged failures:\n%.2000s", phase, name, strings.TrimPrefix(log, failuresBefore[name]))
			}
		}
	}()

	steps()
}

// loggedFailures returns the failures that clients don't see, by machine.
func (s *site) loggedFailures(app application) map[string]string {
	logs := map[string]string{}
	for name, script := range app.failureLogs {
		logs[name] = s.machines[name].Must(script)
	}
	return logs
}
