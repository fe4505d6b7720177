package feed

// MaxOldProcesses is the number of old processes that can keep their sessions indefinitely.
const MaxOldProcesses = 8

// Outlook says why a process is closing its sessions, or which upgrade would close them.
type Outlook struct {
	// DeadlineCause is why an old process has a deadline. It is empty if the process has none.
	DeadlineCause DeadlineCause `json:"deadline_cause,omitempty"`
	// ClosesAtNextUpgrade is set on the active process if MaxOldProcesses are already keeping their sessions. The next upgrade or
	// restart then closes this process's sessions, which are the youngest.
	ClosesAtNextUpgrade bool `json:"closes_at_next_upgrade,omitempty"`
	// ClosesAtNextMinor is set on an old process that has no deadline, and is one minor version behind the active process.
	ClosesAtNextMinor bool `json:"closes_at_next_minor,omitempty"`
}

// DeadlineCause is the reason why an old process closes its sessions.
type DeadlineCause string

// The causes of a deadline.
const (
	// DeadlineTimeout means that --restart-drain-timeout is set.
	DeadlineTimeout DeadlineCause = "restart_drain_timeout"
	// DeadlineProcessLimit means that there are more than MaxOldProcesses.
	DeadlineProcessLimit DeadlineCause = "process_limit"
	// DeadlineVersionSkew means that the process is two minor versions behind the active process.
	DeadlineVersionSkew DeadlineCause = "version_skew"
	// DeadlineDowngrade means that the active process runs an older version.
	DeadlineDowngrade DeadlineCause = "downgrade"
	// DeadlineUnsupervised means that no active process supervises the process.
	DeadlineUnsupervised DeadlineCause = "unsupervised"
	// DeadlineRequested means that the agent sent CloseSessions.
	DeadlineRequested DeadlineCause = "requested"
	// DeadlineStop means that the proxy is stopping.
	DeadlineStop DeadlineCause = "stop"
)
