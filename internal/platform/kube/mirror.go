package kube

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

const (
	pageSize    = 500
	pageTimeout = time.Minute
	// watchFor is how long the API server keeps a watch open. Each new watch presents the current token.
	watchFor = 5 * time.Minute
	// minPause is the least time between two watches, and maxPause the longest after a failure.
	minPause = 200 * time.Millisecond
	maxPause = 10 * time.Second
	// maxRetryAfter caps the wait that a response can ask for, in seconds.
	maxRetryAfter = 300
)

// Collection identifies the objects of one kind.
type Collection struct {
	// Group is the path of the API group. An empty Namespace means all namespaces.
	Group, Namespace, Resource string
	// Labels and Fields are selectors.
	Labels, Fields string
	// OnlyMetadata has the API server leave out the rest of each object.
	OnlyMetadata bool
}

// Path returns the URL path of the collection.
func (c Collection) Path() string {
	if c.Namespace == "" {
		return c.Group + "/" + c.Resource
	}
	return c.Group + "/namespaces/" + c.Namespace + "/" + c.Resource
}

func (c Collection) query(pairs ...string) url.Values {
	query := url.Values{}
	pairs = append(pairs, "labelSelector", c.Labels, "fieldSelector", c.Fields)
	for i := 0; i+1 < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			query.Set(pairs[i], pairs[i+1])
		}
	}
	return query
}

func (c Collection) accept(as string) string {
	if c.OnlyMetadata {
		return "application/json;as=" + as + ";g=meta.k8s.io;v=v1,application/json"
	}
	return "application/json"
}

// A Mirror is a local cache of a collection. It removes an object only when the API server confirms
// the deletion, through an event or a complete list. It is safe for concurrent use.
type Mirror[T Object] struct {
	from    Connection
	of      Collection
	changed func()

	mu      sync.Mutex
	objects map[string]T // nil until the first list
	failure error
}

// NewMirror returns an empty Mirror. changed is called whenever the result of Objects
// changes, and must not block.
func NewMirror[T Object](from Connection, of Collection, changed func()) *Mirror[T] {
	return &Mirror[T]{from: from, of: of, changed: changed}
}

// Objects returns the objects by "NAMESPACE/NAME" (nil before the first list), and any error that
// may have left them stale. The caller owns the map, but must not modify its objects.
func (m *Mirror[T]) Objects() (map[string]T, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.objects), m.failure
}

// Run follows the collection until ctx ends. It tries again after every failure.
func (m *Mirror[T]) Run(ctx context.Context) {
	version, pause := "", minPause
	for {
		var err error
		listed := version == ""
		if listed {
			version, err = m.list(ctx)
		}
		if err == nil {
			err = m.watch(ctx, &version)
		}
		if ctx.Err() != nil {
			return
		}
		var refusal Status
		if s, ok := errors.AsType[*Status](err); ok {
			refusal = *s
		}
		switch {
		case err == nil:
			pause = minPause
		case refusal.Code == http.StatusTooManyRequests:
			// Resume the watch, because a full list is the most expensive request for an overloaded API server.
			pause = retry.Double(pause, minPause, maxPause)
		default:
			// Relist after any other error, not only 410 Gone. An API server restored from a backup has lower
			// versions, and a watch from a version in its future just stays silent.
			version, pause = "", retry.Double(pause, minPause, maxPause)
		}
		if refusal.Code == http.StatusGone && !listed {
			pause = minPause // routine: the API server keeps only minutes of history
		} else if err != nil {
			m.update(func() { m.failure = err })
		}
		asked := time.Duration(min(max(refusal.Details.RetryAfterSeconds, 0), maxRetryAfter)) * time.Second
		if !retry.Sleep(ctx, asked+retry.Spread(pause)) {
			return
		}
	}
}

func (m *Mirror[T]) update(change func()) {
	m.mu.Lock()
	change()
	m.mu.Unlock()
	m.changed()
}

func keyOf(o Object) string { return o.Meta().Namespace + "/" + o.Meta().Name }

// list replaces all objects, and returns their resource version. It requests no specific version,
// so a lagging API server can't return stale data.
func (m *Mirror[T]) list(ctx context.Context) (version string, err error) {
	objects := map[string]T{}
	for next, more := "", true; more; more = next != "" {
		var page struct {
			Metadata struct{ ResourceVersion, Continue string }
			Items    []T
		}
		call, cancel := context.WithTimeout(ctx, pageTimeout)
		query := m.of.query("limit", strconv.Itoa(pageSize), "continue", next)
		err := m.from.call(call, m.of.Path(), query, m.of.accept("PartialObjectMetadataList"), decodeInto(&page))
		if cancel(); err != nil {
			return "", err
		}
		if page.Metadata.ResourceVersion == "" || next != "" && page.Metadata.Continue == next {
			return "", fmt.Errorf("GET %s: the response is not a Kubernetes list", m.of.Path())
		}
		for _, o := range page.Items {
			objects[keyOf(o)] = o
		}
		version, next = page.Metadata.ResourceVersion, page.Metadata.Continue
	}
	m.mu.Lock()
	defer m.changed()
	defer m.mu.Unlock()
	m.objects = objects
	return version, nil
}

// watch applies the events after a resource version, and advances the version. It returns nil if the API
// server ends the watch.
func (m *Mirror[T]) watch(ctx context.Context, version *string) error {
	ctx, cancel := context.WithTimeout(ctx, watchFor+pageTimeout)
	defer cancel()
	query := m.of.query("watch", "true", "allowWatchBookmarks", "true", "resourceVersion", *version, "timeoutSeconds", strconv.Itoa(int(watchFor.Seconds())))
	return m.from.call(ctx, m.of.Path(), query, m.of.accept("PartialObjectMetadata"), func(body io.Reader) error {
		m.update(func() { m.failure = nil }) // not after the list: the role may lack the verb watch
		limited := &io.LimitedReader{R: body}
		for events := json.NewDecoder(limited); ; {
			var e event
			limited.N = maxResponseSize
			if err := events.Decode(&e); errors.Is(err, io.EOF) {
				return nil
			} else if err != nil {
				return err
			}
			if err := m.apply(e, version); err != nil {
				return err
			}
		}
	})
}

type event struct {
	Type   string
	Object json.RawMessage
}

func (m *Mirror[T]) apply(e event, version *string) error {
	if e.Type == "ERROR" {
		refusal := &Status{}
		_ = json.Unmarshal(e.Object, refusal) // it is a failure in any case
		return refusal
	}
	var o T
	if err := json.Unmarshal(e.Object, &o); err != nil {
		return fmt.Errorf("read an event: %w", err)
	}
	if o.Meta().ResourceVersion == "" {
		return errors.New("the response is not a Kubernetes watch stream")
	}
	switch *version = o.Meta().ResourceVersion; e.Type {
	case "ADDED", "MODIFIED":
		m.update(func() { m.objects[keyOf(o)] = o })
	case "DELETED":
		m.update(func() { delete(m.objects, keyOf(o)) })
	}
	return nil
}
