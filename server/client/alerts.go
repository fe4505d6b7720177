package client

import "time"

// An Alert is something that is wrong with the mesh.
type Alert struct {
	// ID stays the same while the alert lasts: its code and what it is about.
	ID string `json:"id"`
	// Code is the kind of fault, such as "service_down", "denied" or "certificate".
	Code string `json:"code"`
	// Severity is FactFail or FactWarn.
	Severity string `json:"severity"`
	// Summary says what is wrong, Cause why that probably is, and Remedy what to do.
	Summary string `json:"summary"`
	Cause   string `json:"cause,omitempty"`
	Remedy  string `json:"remedy,omitempty"`
	// Command is the part of the remedy that can be pasted into a shell.
	Command string `json:"command,omitempty"`
	// Service and its caller Source are "namespace/name".
	Service string `json:"service,omitempty"`
	Source  string `json:"source,omitempty"`
	Node    string `json:"node,omitempty"`
	Server  string `json:"server,omitempty"`
	// Since is when it was first seen.
	Since time.Time `json:"since,omitzero"`
}

// Alerts is the answer of GET /v1/alerts.
type Alerts struct {
	// Alerts has the worst first.
	Alerts []Alert `json:"alerts"`
}
