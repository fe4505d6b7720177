package meshproxy

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/protobuf/encoding/protodelim"
)

// counters adds the counters of previous processes to this process's own, so that Prometheus sees a single process that never
// restarted. Previous processes may still be draining and updating their counters.
type counters struct {
	own prometheus.Gatherer

	mu sync.Mutex
	// Counters stay encoded, because decoding takes ten times the memory.
	history counterHistory
}

// Gather implements prometheus.Gatherer.
func (c *counters) Gather() ([]*dto.MetricFamily, error) {
	own, err := c.own.Gather()
	if err != nil {
		return own, err
	}
	c.mu.Lock()
	exited := c.history.Exited
	running := slices.Collect(maps.Values(c.history.Running))
	c.mu.Unlock()

	sum, runningErr := addEncoded(own, true, running...)
	sum, exitedErr := addEncoded(sum, false, exited)

	return sum, errors.Join(runningErr, exitedErr)
}

// addEncoded adds the encoded counters of other processes to sum, modifying it.
func addEncoded(sum []*dto.MetricFamily, alive bool, processes ...[]byte) ([]*dto.MetricFamily, error) {
	for _, data := range processes {
		families, err := decodeFamilies(data)
		if err != nil {
			return sum, err
		}
		sum = addFamilies(sum, families, alive)
	}

	return sum, nil
}

// encode serializes the counters for a successor to add to its own.
func (c *counters) encode() ([]byte, error) {
	families, err := c.Gather()
	if err != nil {
		return nil, err
	}
	return encodeFamilies(families)
}

func encodeFamilies(families []*dto.MetricFamily) ([]byte, error) {
	var out bytes.Buffer
	for _, f := range families {
		if !counts(f, true) {
			continue
		}
		if _, err := protodelim.MarshalTo(&out, f); err != nil {
			return nil, fmt.Errorf("encode counters: %w", err)
		}
	}
	return out.Bytes(), nil
}

// maxFamily limits the size of a metric family received from another process.
const maxFamily = 64 << 20

func decodeFamilies(data []byte) ([]*dto.MetricFamily, error) {
	var out []*dto.MetricFamily
	in := bytes.NewReader(data)
	for {
		var f dto.MetricFamily
		err := protodelim.UnmarshalOptions{MaxSize: maxFamily}.UnmarshalFrom(in, &f)
		if errors.Is(err, io.EOF) {
			return out, nil
		}
		if err != nil {
			return nil, fmt.Errorf("read counters from the previous process: %w", err)
		}
		out = append(out, &f)
	}
}

// counts reports whether a metric family is summed across processes. Counters always are, and open connections are while a
// previous process is running. Resource usage is reported per process.
func counts(f *dto.MetricFamily, alive bool) bool {
	if !strings.HasPrefix(f.GetName(), "mesh_") {
		return false
	}
	switch f.GetType() {
	case dto.MetricType_COUNTER, dto.MetricType_HISTOGRAM:
		return true
	case dto.MetricType_GAUGE:
		return alive && strings.HasSuffix(f.GetName(), "_open")
	default:
		return false
	}
}

// addFamilies adds the metric families of previous processes to own, modifying it.
func addFamilies(own, before []*dto.MetricFamily, alive bool) []*dto.MetricFamily {
	byName := make(map[string]*dto.MetricFamily, len(own))
	for _, f := range own {
		byName[f.GetName()] = f
	}
	for _, old := range before {
		if !counts(old, alive) {
			continue
		}
		f := byName[old.GetName()]
		if f == nil {
			own = append(own, old)
			continue
		}
		if f.GetType() == old.GetType() {
			addMetrics(f, old.GetMetric())
		}
	}
	slices.SortFunc(own, func(a, b *dto.MetricFamily) int { return cmp.Compare(a.GetName(), b.GetName()) })
	return own
}

func addMetrics(f *dto.MetricFamily, before []*dto.Metric) {
	byLabels := make(map[string]*dto.Metric, len(f.GetMetric()))
	for _, m := range f.GetMetric() {
		byLabels[labelKey(m)] = m
	}
	for _, old := range before {
		m := byLabels[labelKey(old)]
		if m == nil {
			f.Metric = append(f.Metric, old)
			continue
		}
		addMetric(m, old)
	}
}

// labelKey returns a unique key for a metric's labels, which the registry has already sorted.
func labelKey(m *dto.Metric) string {
	var key strings.Builder
	for _, l := range m.GetLabel() {
		key.WriteString(l.GetName())
		key.WriteByte(0xff)
		key.WriteString(l.GetValue())
		key.WriteByte(0xff)
	}
	return key.String()
}

func addMetric(m, old *dto.Metric) {
	switch {
	case m.GetCounter() != nil && old.GetCounter() != nil:
		m.Counter.Value = new(m.Counter.GetValue() + old.Counter.GetValue())
		m.Counter.CreatedTimestamp = old.Counter.CreatedTimestamp
	case m.GetGauge() != nil && old.GetGauge() != nil:
		m.Gauge.Value = new(m.Gauge.GetValue() + old.Gauge.GetValue())
	case m.GetHistogram() != nil && old.GetHistogram() != nil:
		addHistogram(m.Histogram, old.Histogram)
	}
}

// addHistogram adds histograms with the same buckets. If another version had other buckets, the histogram starts over, as after any restart.
func addHistogram(h, old *dto.Histogram) {
	// The +Inf bucket is listed only while it has an exemplar.
	endless := func(b *dto.Bucket) bool { return math.IsInf(b.GetUpperBound(), 1) }
	old.Bucket = slices.DeleteFunc(old.Bucket, endless)
	if slices.ContainsFunc(h.GetBucket(), endless) {
		old.Bucket = append(old.Bucket, &dto.Bucket{UpperBound: new(math.Inf(1)), CumulativeCount: old.SampleCount})
	}
	if !slices.EqualFunc(h.GetBucket(), old.GetBucket(), func(a, b *dto.Bucket) bool { return a.GetUpperBound() == b.GetUpperBound() }) {
		return
	}
	for i, b := range h.GetBucket() {
		b.CumulativeCount = new(b.GetCumulativeCount() + old.Bucket[i].GetCumulativeCount())
	}
	h.SampleCount = new(h.GetSampleCount() + old.GetSampleCount())
	h.SampleSum = new(h.GetSampleSum() + old.GetSampleSum())
	h.CreatedTimestamp = old.CreatedTimestamp
}
