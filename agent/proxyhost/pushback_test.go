package proxyhost_test

import (
	"bytes"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/proxyhost"
)

func TestPushbackLimitsItsWorkAndItsWarnings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logged bytes.Buffer

		handled := 0
		pushback := proxyhost.NewPushback(slog.New(slog.NewTextHandler(&logged, nil)), func() []*capture.Rules {
			handled++
			return nil
		})

		for range 5000 {
			pushback.Handle("captured/default/web/127.0.0.1:15100", netip.MustParseAddrPort("240.0.0.9:80"))
		}

		if handled != 1000 || strings.Count(logged.String(), "\n") != 1 {
			t.Errorf("handled %d requests, want 1000 and one warning:\n%s", handled, &logged)
		}
	})
}
