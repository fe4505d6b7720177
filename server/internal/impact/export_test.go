package impact

import "github.com/meshd/meshd/server/client"

// Analyzes reports whether a kind has an analyzer.
func Analyzes(kind client.Kind) bool { return analyzers()[kind] != nil }
