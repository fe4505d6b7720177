package tracing_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/tracing"
)

// expand writes out the trace T, its last 64 bits L, the parent P and the proxy's span S.
func expand(text string) string {
	return strings.NewReplacer("$T", "0af7651916cd43dd8448eb211c80319c", "$L", "8448eb211c80319c", "$P", "b7ad6b7169203331", "$S", "0100000000000000").Replace(text)
}

func head(lines string) (fields http1.Fields) {
	for line := range strings.SplitSeq(expand(lines), "; ") {
		name, value, _ := strings.Cut(line, " ")
		fields.Add([]byte(name), []byte(value))
	}
	return fields
}

// pass returns the head that a caller's proxy sends on, with NEW for a new trace; "" if it records nothing.
func pass(s *tracing.Sampler, lines string) string {
	fields := head(lines)
	c := s.Extract(fields)
	trace, sampled := s.Sample(&c, true)
	if !sampled {
		return ""
	}
	begun := c.Trace.IsZero()
	s.Join(&fields, &c, trace)
	s.Inject(&fields, nil, &c, tracing.SpanID{1})
	var out []string
	for _, f := range fields {
		out = append(out, fmt.Sprintf("%s %s", f.Name, f.Value))
	}
	if begun {
		return strings.ReplaceAll(strings.Join(out, "; "), trace.String(), "NEW")
	}
	return strings.Join(out, "; ")
}

func TestPropagation(t *testing.T) {
	all, none := proxy.Tracing{Sample: 1}, proxy.Tracing{}
	only := func(names ...string) proxy.Tracing { return proxy.Tracing{Propagators: names} }
	for _, tt := range []struct {
		cfg      proxy.Tracing
		in, want string
	}{
		{none, "a b", ""},
		{all, "a b", "a b; traceparent 00-NEW-$S-01"},
		{all, "traceparent 00-$T-$P-00", ""},
		{none, "TraceParent 00-$T-$P-ff; tracestate ot=th:8", "tracestate ot=th:8; traceparent 00-$T-$S-03"},
		{none, "traceparent 01-$T-$P-01-more", "traceparent 00-$T-$S-01"},
		{none, "traceparent 00-$T-$P-01-more", ""},
		{none, "traceparent ff-$T-$P-01", ""},
		{none, "traceparent 00-$T-0000000000000000-01", ""},
		{none, "traceparent 00-$T-$P-01; traceparent 00-$T-$L-01", ""},
		{all, "traceparent nonsense; tracestate a=b", "traceparent 00-NEW-$S-01"},
		{all, "b3 0", ""},
		{all, "X-B3-Sampled false", ""},
		{none, "b3 d", "traceparent 00-NEW-$S-01; b3 NEW-$S-d"},
		{none, "b3 $T-$P", ""},
		{all, "b3 $T-$P", "traceparent 00-$T-$S-01; b3 $T-$S-1"},
		{none, "b3 $L-$P-1-$P", "traceparent 00-0000000000000000$L-$S-01; b3 $L-$S-1"},
		{only("b3multi"), "X-B3-TraceId $T; X-B3-SpanId $P; X-B3-ParentSpanId ; X-B3-Sampled 1", "x-b3-traceid $T; x-b3-spanid $S; x-b3-sampled 1"},
		{only("b3multi"), "x-b3-traceid $T; x-b3-spanid $P; x-b3-flags 1", "x-b3-traceid $T; x-b3-spanid $S; x-b3-flags 1"},
		{only("jaeger"), "uber-trace-id abc%3A1%3A0%3A3", "uber-trace-id 0000000000000abc:$S:0:3"},
		{all, "uber-trace-id $T:$P:0:0", ""},
		{none, "b3 $T-$P-1; traceparent 00-$T-$P-00", ""},
		{only("b3", "of the future"), "b3 $T-$P-1; traceparent 00-$T-$P-00", "traceparent 00-$T-$S-01; b3 $T-$S-1"},
		{proxy.Tracing{Sample: 1, Consistent: true}, "a b", "a b; tracestate ot=th:0; traceparent 00-NEW-$S-03"},
	} {
		if got := pass(tracing.NewSampler(tt.cfg), tt.in); got != expand(tt.want) {
			t.Errorf("%s:\n got %s\nwant %s", tt.in, got, expand(tt.want))
		}
	}
}

func TestShareOfNewTraces(t *testing.T) {
	s, taken := tracing.NewSampler(proxy.Tracing{Sample: 0.01, Consistent: true}), 0
	for range 200_000 {
		var c tracing.Context
		if _, ok := s.Sample(&c, false); ok {
			t.Fatal("the destination's side has begun a trace")
		}
		if trace, ok := s.Sample(&c, true); ok {
			taken++
			if state := s.Join(new(http1.Fields), &c, trace); !strings.HasPrefix(state, "ot=th:fd70a") || trace.String()[18:] < state[6:] {
				t.Fatalf("trace %s with %s", trace, state)
			}
		}
	}
	if taken < 1700 || taken > 2300 { // more than 6 standard deviations
		t.Errorf("%d of 200000 were sampled", taken)
	}
}

// FuzzExtract: whatever came, the next hop finds the span that was injected, in each format.
func FuzzExtract(f *testing.F) {
	for _, seed := range []string{"traceparent 00-$T-$P-01", "b3 $L-$P-d", "uber-trace-id 1%3a2%3a0%3a1", "x-b3-traceid $T; x-b3-spanid 1"} {
		f.Add(expand(seed))
	}
	f.Fuzz(func(t *testing.T, lines string) {
		s, fields := tracing.NewSampler(proxy.Tracing{Sample: 1}), head(lines)
		c := s.Extract(fields)
		trace, ok := s.Sample(&c, true)
		if !ok {
			return
		}
		s.Join(&fields, &c, trace)
		s.Inject(&fields, nil, &c, tracing.SpanID{1})
		for _, first := range tracing.Propagators() {
			got := tracing.NewSampler(proxy.Tracing{Propagators: []string{first}}).Extract(fields)
			if got.Trace != trace || got.Parent != (tracing.SpanID{1}) || got.Decision < tracing.Sampled {
				t.Errorf("%s: %+v", first, got)
			}
		}
	})
}
