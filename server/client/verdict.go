package client

// The values of a verdict field.
const (
	// VerdictGood means that something was observed to work.
	VerdictGood = "good"
	// VerdictBad means that something was observed to fail.
	VerdictBad = "bad"
	// VerdictNoEvidence means that nothing was observed, or that the reader may not see it.
	VerdictNoEvidence = "no-evidence"
)

// NoEvidence returns a fact about something that wasn't observed. A client that ignores Verdict shows it as a warning.
func NoEvidence(text string) Fact {
	return Fact{Mark: FactWarn, Verdict: VerdictNoEvidence, Text: text}
}

// Activity describes the recent calls from one service to another, as far as the reader may see them.
type Activity struct {
	// Verdict is VerdictGood, VerdictBad or VerdictNoEvidence.
	Verdict string `json:"verdict"`
	// Summary is a short reason for the verdict, such as "recent calls failed".
	Summary string `json:"summary"`
	// Facts describe the recent calls, their main failure, the requests that are waiting, and the alerts.
	Facts []Fact `json:"facts"`
	// Alerts lists the active alerts that Facts mentions.
	Alerts []Alert `json:"alerts,omitempty"`
}
