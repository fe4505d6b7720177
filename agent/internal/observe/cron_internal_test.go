package observe

import (
	"net/netip"
	"testing"
	"testing/fstest"
	"time"

	"github.com/meshd/meshd/internal/observation"
)

func TestOnlyARemovedCronJobIsReplaced(t *testing.T) {
	const otherUnits = "\n\nType=simple\nId=backup.service\nTriggeredBy=backup.timer\nFragmentPath=/etc/backup.service" +
		"\n\nType=notify\nId=php.service\nTriggeredBy=\n"

	type host struct {
		cron, successor observation.Outbound
		cronState       string
		crontabAge      time.Duration
		unitAge         time.Duration
	}

	for name, row := range map[string]struct {
		change func(*host)
		want   string
	}{
		"crontab edited":       {func(*host) {}, "backup.service"},
		"cron stopped":         {func(h *host) { h.crontabAge, h.cronState = 48*time.Hour, "inactive" }, "backup.service"},
		"crontab untouched":    {func(h *host) { h.crontabAge = 48 * time.Hour }, ""},
		"dated in advance":     {func(h *host) { h.crontabAge = -time.Hour }, ""},
		"ran after the edit":   {func(h *host) { h.cron.Idle = 30 * time.Minute }, ""},
		"still connected":      {func(h *host) { h.cron.Open = 1 }, ""},
		"ran after the unit":   {func(h *host) { h.successor.Idle = 9 * time.Hour }, ""},
		"ran both for a night": {func(h *host) { h.unitAge = 20 * time.Hour }, "backup.service"},
		"an unrelated timer":   {func(h *host) { h.unitAge = 72 * time.Hour }, ""},
		"only a daemon":        {func(h *host) { h.successor.Unit = "php.service" }, ""},
		"another address":      {func(h *host) { h.successor.Destination = netip.MustParseAddrPort("10.0.0.2:80") }, ""},
		"not cron":             {func(h *host) { h.cron.Unit = sessionUnit }, ""},
		"idle anacron":         {func(h *host) { h.cron.Unit, h.crontabAge, h.cronState = anacronUnit, 48*time.Hour, "inactive" }, ""},
	} {
		h := host{cronState: "active", crontabAge: time.Hour}
		h.cron.Unit, h.cron.Idle = "cron.service", 8*time.Hour
		h.successor.Unit, h.successor.Idle = "backup.service", time.Minute
		h.cron.Destination = netip.MustParseAddrPort("10.0.0.2:5432")
		h.successor.Destination = h.cron.Destination
		row.change(&h)

		root := fstest.MapFS{
			"var/spool/cron/crontabs/root": {ModTime: time.Now().Add(-h.crontabAge)},
			"etc/backup.service":           {ModTime: time.Now().Add(-h.unitAge)},
		}
		units := parseUnitFacts("Id="+h.cron.Unit+"\nActiveState="+h.cronState+otherUnits, root)
		calls := []observation.Outbound{h.cron, h.successor}

		markReplaced(calls, units, time.Since(lastCrontabChange(root)))
		if calls[0].ReplacedBy != row.want || calls[1].ReplacedBy != "" {
			t.Errorf("%s: replaced by %q and %q, want %q and none", name, calls[0].ReplacedBy, calls[1].ReplacedBy, row.want)
		}
	}
}
