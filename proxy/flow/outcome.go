package flow

// Outcome is what a call counts as in every view of the traffic.
type Outcome string

// The outcomes. Counts has a field for each one other than OutcomeSuccess.
const (
	OutcomeSuccess     Outcome = "success"
	OutcomeClientError Outcome = "client-error"
	// OutcomeError is a failure. No other outcome counts toward an error rate.
	OutcomeError     Outcome = "error"
	OutcomeDenied    Outcome = "denied"
	OutcomeLimited   Outcome = "limited"
	OutcomeAbandoned Outcome = "abandoned"
)

// Result describes how a call ended.
type Result struct {
	Verdict Verdict
	// Class is the StatusClass of a request. For a TCP session, it is 5 if the session couldn't be established.
	Class uint8
	// Session is set for a TCP session.
	Session bool
	// Attempt is set for a single attempt to call an instance.
	Attempt bool
	// Regression is set if an ingress gateway rejected a call that used to succeed. Only the site's figures use it.
	Regression bool
}

// Outcome decides whether a result is a failure. It is the only place that does, so that all views agree.
func (r Result) Outcome() Outcome {
	switch {
	case r.Regression:
		return OutcomeError
	case r.Verdict == Denied || r.Verdict == Refused:
		return OutcomeDenied
	case r.Verdict == Limited:
		return OutcomeLimited
	case r.Class == 5:
		return OutcomeError
	case r.Session:
		return OutcomeSuccess
	case r.Class == 0 && r.Attempt: // the client gave up, perhaps too early to blame the instance
		return OutcomeAbandoned
	case r.Class == 0:
		return OutcomeError
	case r.Class == 4:
		return OutcomeClientError
	default:
		return OutcomeSuccess
	}
}

// Rejected reports whether a proxy turned the call away on purpose, which says nothing about the service.
func (o Outcome) Rejected() bool { return o == OutcomeDenied || o == OutcomeLimited }

// AddOutcome adds n calls to the count of an outcome. It doesn't change Requests or Sessions.
func (c *Counts) AddOutcome(outcome Outcome, n uint64) {
	switch outcome {
	case OutcomeClientError:
		c.ClientErrors += n
	case OutcomeError:
		c.Errors += n
	case OutcomeDenied:
		c.Denied += n
	case OutcomeLimited:
		c.Limited += n
	case OutcomeAbandoned:
		c.Abandoned += n
	case OutcomeSuccess:
	}
}

// Rejected returns the number of calls that were denied or rate limited.
func (c *Counts) Rejected() uint64 { return c.Denied + c.Limited }

// Admitted returns the number of calls that weren't rejected.
func (c *Counts) Admitted() uint64 { return c.Calls() - min(c.Rejected(), c.Calls()) }

// Unsuccessful returns the number of calls that failed, were abandoned or were rejected.
func (c *Counts) Unsuccessful() uint64 { return c.Errors + c.Abandoned + c.Rejected() }

// Failures returns the number of calls with OutcomeError. It differs from Errors only for a site's regressions, which
// the API has always counted as rejections.
func (f *Flow) Failures() uint64 {
	if (Result{Verdict: Refused, Regression: f.Site.Regression}).Outcome() == OutcomeError {
		return f.Calls()
	}

	return f.Errors
}

// Result returns how the recorded call ended.
func (r *Record) Result() Result {
	status := r.countedStatus()

	result := Result{Verdict: r.Verdict, Class: StatusClass(status, 0), Session: r.Kind == TCP}
	fromDestinationProxy := r.Verdict == Passed && r.ErrorID != ""

	switch {
	case r.Verdict == Failed && result.Session:
		result.Class = 5
	case fromDestinationProxy && status == 403:
		result.Verdict = Denied
	case fromDestinationProxy && status == 429:
		result.Verdict = Limited
	}

	return result
}
