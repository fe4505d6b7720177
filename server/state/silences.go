package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// An AlertMark holds what silences and acknowledgments have in common.
type AlertMark struct {
	By      string    `json:"by"`
	At      time.Time `json:"at"`
	Until   time.Time `json:"until"`
	Comment string    `json:"comment,omitempty"`
	// Team is the team whose quota the mark counts toward.
	Team string `json:"team"`
	// Rules are the author's write permissions at the time. The mark covers only the alerts that they allow.
	Rules []catalog.PolicyRule `json:"rules"`
}

// A Silence stops notifications about one alert, or about the alerts of a service or a node.
type Silence struct {
	// If Alert is set, the next four fields are that alert's, and determine who may read and delete the silence. Otherwise, either Service or
	// Node is set.
	Alert   string    `json:"alert,omitempty"`
	Code    string    `json:"code,omitempty"`
	Service string    `json:"service,omitempty"`
	Source  string    `json:"source,omitempty"`
	Node    string    `json:"node,omitempty"`
	Mark    AlertMark `json:"mark"`
}

// An Acknowledgment says that someone is working on one occurrence of an alert.
type Acknowledgment struct {
	Incident string    `json:"incident"`
	Mark     AlertMark `json:"mark"`
}

var (
	// Silences holds the silences, by ID.
	Silences = byName[Silence]("silence")
	// Acknowledgments holds the acknowledgments, by a digest of the alert's ID.
	Acknowledgments = byName[Acknowledgment]("acknowledgment")
)
