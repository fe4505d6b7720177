package nomadjob

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/internal/platform/nomad"
)

// An Outcome says whether a job runs unchanged.
type Outcome string

// The outcomes, from best to worst.
const (
	// Unchanged means that the job runs as it is on a Nomad client that is prepared for Connect jobs.
	Unchanged Outcome = "unchanged"
	// NeedsSetup means that the job runs as it is once the agent has an optional feature enabled.
	NeedsSetup Outcome = "needs-setup"
	// Unknown means that a part of the job could not be evaluated.
	Unknown Outcome = "unknown"
	// Unsupported means that the job must be changed.
	Unsupported Outcome = "unsupported"
)

// The severities that only the importer reports.
const (
	// Needs marks a feature of the agent that the job depends on. The finding's Setting names it.
	Needs = nomad.Needs
	// Unevaluated marks a part of the job that could not be evaluated.
	Unevaluated nomad.Severity = "not-evaluated"
)

// The reasons for an Unknown outcome that no single setting explains.
const (
	reasonUnreadable = "unreadable file"
	reasonSyntax     = "parse error"
	reasonInvalid    = "invalid job"
	reasonUnrendered = "unrendered job template"
	reasonUnset      = "unset variable"
	reasonExpression = "unevaluated expression"
	reasonSetting    = "unknown setting"
	reasonTemplate   = "unreadable task template"
)

// A gap is a part of a job that could not be evaluated.
type gap struct{ reason, text string }

// A Verdict is the result of judging one job. It contains no values from the job's environment or templates, which could be secrets.
type Verdict struct {
	// Job and Namespace are empty for a file that could not be parsed.
	Job       string  `json:"job"`
	Namespace string  `json:"namespace"`
	Where     string  `json:"where"`
	Outcome   Outcome `json:"verdict"`
	// Reasons are the settings of the findings that determine the outcome. A short phrase stands for a finding without a setting.
	Reasons  []string  `json:"reasons"`
	Findings []Finding `json:"findings"`
}

// A Finding is something that the user should know about a job.
type Finding struct {
	Severity nomad.Severity `json:"severity"`
	// In is the part of the job, such as "service api" or "task web".
	In      string `json:"in,omitempty"`
	Setting string `json:"setting,omitempty"`
	Text    string `json:"text"`
}

// Name returns the job's name as NAMESPACE/JOB or, in the default namespace, as JOB. For a file that could not be parsed, it returns the path.
func (v Verdict) Name() string {
	if v.Namespace != "" && v.Namespace != "default" {
		return v.Namespace + "/" + v.Job
	}
	return cmp.Or(v.Job, v.Where)
}

// Runs reports whether the job is known to run without a change to its file.
func (v Verdict) Runs() bool { return v.Outcome == Unchanged || v.Outcome == NeedsSetup }

// Judge returns the verdicts of jobs, sorted by name. Connect settings are judged by the function that the agent uses.
func Judge(jobs []Job, target nomad.Target) []Verdict {
	verdicts := []Verdict{}
	cluster := newSurvey(jobs)
	for _, job := range jobs {
		verdicts = append(verdicts, job.judge(target, cluster))
	}
	slices.SortStableFunc(verdicts, func(a, b Verdict) int { return cmp.Compare(a.Name(), b.Name()) })
	return verdicts
}

// A judge collects the findings for one job.
type judge struct {
	// groupPorts are the ports of the group that is being judged.
	groupPorts

	target   nomad.Target
	survey   survey
	findings []Finding
	seen     map[Finding]bool
	// gapReasons has the reasons for the findings that have no setting.
	gapReasons map[Finding]string
}

func (j *judge) add(severity nomad.Severity, in, setting, text string) {
	f := Finding{severity, in, setting, text}
	if !j.seen[f] {
		j.seen[f] = true
		j.findings = append(j.findings, f)
	}
}

func (j *judge) addGap(in string, g gap) {
	j.add(Unevaluated, in, "", g.text)
	j.gapReasons[Finding{Severity: Unevaluated, In: in, Text: g.text}] = g.reason
}

// reasons returns the distinct reasons for the findings of one severity.
func (j *judge) reasons(severity nomad.Severity) (all []string) {
	listed := map[string]bool{}

	for _, f := range j.findings {
		reason := cmp.Or(f.Setting, j.gapReasons[f])
		if f.Severity == severity && !listed[reason] {
			listed[reason] = true
			all = append(all, reason)
		}
	}

	return all
}

func (job Job) judge(target nomad.Target, cluster survey) Verdict {
	j := &judge{target: target, survey: cluster, findings: []Finding{}, seen: map[Finding]bool{}, gapReasons: map[Finding]string{}}
	j.search("job", job.Meta)
	for i := range job.TaskGroups {
		j.group(job, i)
	}
	for _, gap := range job.gaps {
		j.addGap("", gap)
	}

	v := Verdict{Job: job.ID, Namespace: job.Namespace, Where: job.Where, Outcome: Unchanged, Reasons: []string{}, Findings: j.findings}
	unsupported, unevaluated, needed := j.reasons(nomad.Unsupported), j.reasons(Unevaluated), j.reasons(Needs)

	switch {
	case len(unsupported) > 0:
		v.Outcome, v.Reasons = Unsupported, unsupported
	case len(unevaluated) > 0:
		v.Outcome, v.Reasons = Unknown, unevaluated
	case len(needed) > 0:
		v.Outcome, v.Reasons = NeedsSetup, needed
	}
	return v
}
