package metrics

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Memory has the metrics of the proxy's memory limit.
type Memory struct{ used, limit, level prometheus.Gauge }

func newMemory(f promauto.Factory) Memory {
	gauge := func(name, help string) prometheus.Gauge {
		return f.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	return Memory{
		used:  gauge("mesh_memory_used_bytes", "Memory that counts against the limit."),
		limit: gauge("mesh_memory_limit_bytes", "Memory that the proxy may use; 0 is no limit."),
		level: gauge("mesh_overload_level", "What is refused for lack of memory: 0 nothing, 1 new connections, 2 also new requests."),
	}
}

// Set sets all of them.
func (m Memory) Set(used, limit int64, level int) {
	m.used.Set(float64(used))
	m.limit.Set(float64(limit))
	m.level.Set(float64(level))
}
