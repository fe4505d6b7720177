package observe

import (
	"context"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/internal/observation"
)

// anacronUnit runs cron jobs too, but is inactive between them.
const anacronUnit = "anacron.service"

// maxOverlap is how long a cron job may keep running after the unit that replaces it was written.
const maxOverlap = 24 * time.Hour

// unitFacts are the properties of a systemd unit that show whether it has replaced a cron job, or still runs one.
type unitFacts struct {
	inactive bool
	// job is set if a timer starts the unit, or it runs to completion.
	job bool
	// written is when its unit file last changed, or zero if that is unknown.
	written time.Time
}

// MarkReplacedCronJobs sets ReplacedBy on the calls of cron jobs that seem to have been converted to systemd units.
func MarkReplacedCronJobs(ctx context.Context, calls []observation.Outbound) {
	var units []string

	for _, cronCall := range calls {
		for _, unit := range laterCallers(cronCall, calls) {
			units = append(units, cronCall.Unit, unit)
		}
	}

	if len(units) == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, systemctlTimeout)
	defer cancel()

	slices.Sort(units)
	arguments := append([]string{"show", "--property=Id,ActiveState,Type,TriggeredBy,FragmentPath", "--"}, slices.Compact(units)...)

	shown, err := exec.CommandContext(ctx, "systemctl", arguments...).Output() //nolint:gosec // the unit names follow "--"
	if err != nil {
		return // the cron jobs still count as callers
	}

	root := os.DirFS("/")
	markReplaced(calls, parseUnitFacts(string(shown), root), time.Since(lastCrontabChange(root)))
}

// markReplaced requires two things to have happened since a cron job last connected: a new job unit has called the same address,
// and cron has stopped or a crontab has changed. Neither suffices, because a nightly job is idle most of the time.
func markReplaced(calls []observation.Outbound, units map[string]unitFacts, crontabAge time.Duration) {
	for i, cronCall := range calls {
		stopped := units[cronCall.Unit].inactive && cronCall.Unit != anacronUnit
		if !stopped && crontabAge >= cronCall.Idle {
			continue
		}

		for _, unit := range laterCallers(cronCall, calls) {
			// A unit that has long run next to the cron job is a different job.
			if units[unit].job && time.Since(units[unit].written) < cronCall.Idle+maxOverlap {
				calls[i].ReplacedBy = unit
				break
			}
		}
	}
}

// laterCallers returns the units that have called an address since cron last did. It returns nil unless cronCall is cron's
// and has no open connection.
func laterCallers(cronCall observation.Outbound, calls []observation.Outbound) (units []string) {
	if !isCron(cronCall.Unit) || cronCall.Open > 0 {
		return nil
	}

	for _, call := range calls {
		later := call.Destination == cronCall.Destination && call.Idle < cronCall.Idle
		if later && strings.HasSuffix(call.Unit, ".service") && !isCron(call.Unit) {
			units = append(units, call.Unit)
		}
	}

	return units
}

func isCron(unit string) bool {
	return slices.Contains([]string{"cron.service", "crond.service", "cronie.service", anacronUnit}, unit)
}

// parseUnitFacts parses the output of systemctl show, in which a blank line separates the units.
func parseUnitFacts(shown string, root fs.FS) map[string]unitFacts {
	units := map[string]unitFacts{}

	for block := range strings.SplitSeq(shown, "\n\n") {
		properties := capture.ParseUnitProperties(block)

		facts := unitFacts{
			inactive: properties["ActiveState"] == "inactive",
			job:      properties["Type"] == "oneshot" || strings.Contains(properties["TriggeredBy"], ".timer"),
		}

		if file, err := fs.Stat(root, strings.TrimPrefix(properties["FragmentPath"], "/")); err == nil {
			facts.written = file.ModTime()
		}

		units[properties["Id"]] = facts
	}

	return units
}

// lastCrontabChange returns when a crontab was last edited, added or removed, or zero if none is visible. It reads no contents.
func lastCrontabChange(root fs.FS) (last time.Time) {
	locations := []string{
		"etc/crontab", "etc/anacrontab", "etc/cron.d", "etc/cron.hourly", "etc/cron.daily", "etc/cron.weekly", "etc/cron.monthly",
		"var/spool/cron", "var/spool/cron/crontabs", "var/spool/cron/tabs",
	}

	for _, location := range locations {
		entries, _ := fs.Glob(root, path.Join(location, "*")) // the pattern is valid

		for _, name := range append(entries, location) {
			info, err := fs.Stat(root, name)
			if err == nil && info.ModTime().After(last) && info.ModTime().Before(time.Now()) {
				last = info.ModTime()
			}
		}
	}

	return last
}
