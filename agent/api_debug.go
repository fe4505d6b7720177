package agent

import (
	"cmp"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"runtime/pprof"
	"strings"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/telemetry"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/internal/redact"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
)

// settings are the fields of agent.hcl that a support bundle has. They are listed one by
// one, so that a secret that is added to Config stays out.
type settings struct {
	// Outline has the other blocks too, without most of their texts.
	Outline any `json:"outline"`

	Version     string        `json:"version"`
	Servers     []string      `json:"servers"`
	NodeName    string        `json:"node_name"`
	Advertise   string        `json:"advertise,omitempty"`
	Zone        string        `json:"zone,omitempty"`
	DataDir     string        `json:"data_dir"`
	ServicesDir string        `json:"services_dir"`
	Socket      string        `json:"socket"`
	Group       string        `json:"group"`
	TokenFile   string        `json:"join_token_file"`
	Metrics     string        `json:"metrics_address"`
	DNS         *dns.Config   `json:"dns,omitempty"`
	Proxy       proxySettings `json:"proxy"`
}

// proxySettings has the fields of Proxy with names of its own. If a field is added to
// Proxy, the conversion no longer compiles: add it here, too, unless it is a secret.
type proxySettings struct {
	Program     string       `json:"program,omitempty"`
	Socket      string       `json:"socket"`
	ID          string       `json:"id"`
	User        string       `json:"user"`
	MeshAddress string       `json:"mesh_address,omitempty"`
	MeshPort    uint16       `json:"mesh_port"`
	AccessLog   string       `json:"access_log,omitempty"`
	Limits      proxy.Limits `json:"limits,omitzero"`
	Supervise   bool         `json:"supervise"`
	Binary      string       `json:"binary,omitempty"`
	StateDir    string       `json:"state_dir"`
	Metrics     string       `json:"metrics"`
}

func (c Config) settings() settings {
	return settings{
		Outline: redact.Config(c, catalog.ParseDuration),
		Version: c.Version, Servers: c.Servers, NodeName: c.NodeName, Advertise: c.Advertise, Zone: c.Zone, DataDir: c.DataDir,
		ServicesDir: c.ServicesDir, Socket: c.Socket, Group: c.Group, TokenFile: c.Join.TokenFile, Metrics: c.Metrics.Address,
		Proxy: proxySettings(c.Proxy), DNS: c.DNS,
	}
}

// debugRoutes serve the parts of a support bundle that only the agent knows. None of them
// has keys or other secrets.
func (h *host) debugRoutes(mux *http.ServeMux) {
	for part, handle := range map[string]http.HandlerFunc{
		"config":           func(w http.ResponseWriter, _ *http.Request) { reply(w, http.StatusOK, h.cfg.settings()) },
		"plan":             func(w http.ResponseWriter, _ *http.Request) { replyRedacted(w, h.proxy.State().Config) },
		"view":             func(w http.ResponseWriter, _ *http.Request) { replyRedacted(w, h.viewContent()) },
		"goroutines":       func(w http.ResponseWriter, _ *http.Request) { profile(w, "goroutine", 2) },
		"heap":             func(w http.ResponseWriter, _ *http.Request) { profile(w, "heap", 0) },
		"proxy-goroutines": h.proxyGoroutines,
		"metrics":          h.telemetry.ServeMeshMetrics,
	} {
		mux.HandleFunc("GET /v1/agent/debug/"+part, handle)
	}
}

// replyRedacted answers with a value that may have the users of a gateway.
func replyRedacted(w http.ResponseWriter, value any) {
	data, err := json.Marshal(value)
	if err != nil {
		refuse(w, err)
		return
	}
	reply(w, http.StatusOK, json.RawMessage(gateway.Redact(data)))
}

// profile writes one of the runtime's profiles. They have addresses, but no contents of
// memory.
func profile(w http.ResponseWriter, name string, form int) {
	w.Header().Set("Content-Type", "application/octet-stream")
	_ = pprof.Lookup(name).WriteTo(w, form) // fails only if the client is gone
}

// proxyGoroutines answers with the stacks of the attached proxies.
func (h *host) proxyGoroutines(w http.ResponseWriter, r *http.Request) {
	if len(h.feed.Status()) == 0 {
		refuse(w, telemetry.ErrNoProxy)
		return
	}
	answers, err := h.telemetry.Ask(r.Context(), flow.Query{Want: flow.Stacks})
	var text strings.Builder
	for _, a := range answers {
		text.WriteString(a.Stacks)
		if a.Error != "" {
			err = errors.Join(err, errors.New(a.Error))
		}
	}
	if text.Len() == 0 {
		refuse(w, cmp.Or(err, telemetry.ErrProxyLate))
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, _ = io.WriteString(w, text.String()) // fails only if the client is gone
}

// topicContent is the content of one topic.
type topicContent struct {
	view.Topic
	Items map[string]json.RawMessage `json:"items"`
}

// viewContent returns what the servers sent this host, by topic.
func (h *host) viewContent() []topicContent {
	snapshot := h.view.Snapshot()
	all := []topicContent{}
	for _, topic := range h.topics.withUses(append(plan.Topics(h.services.Definitions()), h.topics.remoteTopics()...), h.services.Snapshot()) {
		one := topicContent{Topic: topic, Items: map[string]json.RawMessage{}}
		for key, value := range snapshot.Items(topic) {
			if !json.Valid(value) {
				value, _ = json.Marshal(string(value)) // never fails for a string
			}
			one.Items[key] = value
		}
		all = append(all, one)
	}
	return all
}
