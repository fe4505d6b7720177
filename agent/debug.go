package agent

import (
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/discover"
	"github.com/meshd/meshd/internal/redact"
	"github.com/meshd/meshd/proxy"
)

// settings are the agent.hcl fields included in a support bundle. They are listed explicitly so that a
// secret added to Config is excluded by default.
type settings struct {
	// Outline also covers the other blocks, with most string values omitted.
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

// proxySettings mirrors Proxy with its own JSON names. Adding a field to Proxy breaks the conversion
// at compile time: add the field here as well, unless it is a secret.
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
		Version: c.Version, Servers: discover.Redact(c.Servers), NodeName: c.NodeName, Advertise: c.Advertise, Zone: c.Zone, DataDir: c.DataDir,
		ServicesDir: c.ServicesDir, Socket: c.Socket, Group: c.Group, TokenFile: c.Join.TokenFile, Metrics: c.Metrics.Address,
		Proxy: proxySettings(c.Proxy), DNS: c.DNS,
	}
}

// topicContent is the content of one topic.
type topicContent struct {
	view.Topic
	Items map[string]json.RawMessage `json:"items"`
}

// viewContent returns what the servers sent this host, by topic.
func (s *subscriptions) viewContent() []topicContent {
	snapshot := s.view.Snapshot()
	all := []topicContent{}
	services := s.services.Snapshot()
	declared := slices.Concat(
		plan.Topics(services.Definitions), plan.RemoteTopics(services.Definitions, snapshot), gatewayJobTopics(services, snapshot),
	)

	for _, topic := range s.withUses(declared, func(t view.Topic) bool { return slices.Contains(declared, t) }, services) {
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
