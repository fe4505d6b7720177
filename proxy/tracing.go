package proxy

// Tracing says which requests get spans. It has neither the address of the collector nor its credentials: the agent exports.
type Tracing struct {
	// Sample is the share, from 0 to 1, of the calls without a decision that begin a trace.
	Sample float64 `json:"sample"`
	// Propagators name the formats that recorded requests get, by precedence. A proxy skips those that it doesn't know.
	Propagators []string `json:"propagators,omitempty"`
	// Consistent writes the threshold of Sample into the tracestate of new traces.
	Consistent bool `json:"consistent,omitzero"`
	// FailuresPerSecond is how many failed requests of each local service get a span although they are not sampled.
	FailuresPerSecond int `json:"failures_per_second,omitzero"`
	// Metrics measures all requests by OpenTelemetry's conventions.
	Metrics bool `json:"metrics,omitzero"`
}
