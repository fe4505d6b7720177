package observation

// Outcome is the best result among a caller's connections to one address. It is empty if the host can't tell, because the
// connections were recorded by a release that only counted attempts.
type Outcome string

// The outcomes.
const (
	// Connected means that a connection carried data or stayed open, or that the caller runs a regular TCP health check.
	Connected Outcome = "connected"
	// Probed means that the port accepted a few connections, but the caller didn't use them.
	Probed Outcome = "probed"
	// Failed means that the port never accepted a connection.
	Failed Outcome = "failed"
	// Scanned replaces Probed and Failed if the caller also tried several other ports of the host without success.
	Scanned Outcome = "scanned"
)

// MayWork reports whether the caller uses the port, or the host can't tell.
func (o Outcome) MayWork() bool { return o != Probed && o != Failed && o != Scanned }
