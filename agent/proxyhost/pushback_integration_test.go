//go:build integration && linux

package proxyhost_test

import (
	"fmt"
	"log/slog"
	"net/netip"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestPushbackFindsTheListenerInAContainer(t *testing.T) {
	container := exec.CommandContext(t.Context(), "sleep", "300")
	container.SysProcAttr = &unix.SysProcAttr{Cloneflags: unix.CLONE_NEWNET}
	check.NoError(t, container.Start())
	t.Cleanup(func() { _ = container.Wait() })

	var file unix.Stat_t

	path := fmt.Sprintf("/proc/%d/ns/net", container.Process.Pid)
	check.NoError(t, unix.Stat(path, &file))

	rules := &capture.Rules{
		Network: netns.Namespace{Path: path, Inode: file.Ino},
		Ranges:  []netip.Prefix{netip.MustParsePrefix("240.0.0.0/4"), netip.MustParsePrefix("fd00:1::/96")},
		Callers: []capture.Caller{{Service: catalog.Name{Namespace: "default", Name: "web"}, Port: 15100}},
	}
	shell := func(script string, args ...string) string {
		args = append([]string{"--net=" + path, "sh", "-ec", "PATH=$PATH:/usr/sbin; " + script}, args...)

		output, err := exec.Command("nsenter", args...).CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v\n%s", script, err, output)
		}

		return string(output)
	}
	shell(`ip link set lo up; nft "$0"`, strings.ReplaceAll(rules.Script(0), "timeout 1s;", "timeout 1h;"))

	pushback := proxyhost.NewPushback(slog.New(slog.DiscardHandler), func() []*capture.Rules { return []*capture.Rules{rules} })
	suffix := "@" + rules.Network.Name()

	for dialed, listener := range map[string]string{
		"240.0.0.9:1":          "captured/default/web/127.0.0.1:15100" + suffix,
		"[::ffff:240.0.0.9]:2": "captured/default/web/127.0.0.1:15100" + suffix,
		"[fd00:1::9]:3":        "captured/default/web/[::1]:15100" + suffix,
		// These have the wrong family, network, service and transport.
		"240.0.0.9:4": "captured/default/web/[::1]:15100" + suffix,
		"240.0.0.9:5": "captured/default/web/127.0.0.1:15100",
		"240.0.0.9:6": "captured/default/api/127.0.0.1:15100" + suffix,
		"240.0.0.9:7": "captured/default/web/127.0.0.1:15100" + suffix + "/udp",
	} {
		pushback.Handle(listener, netip.MustParseAddrPort(dialed))
	}

	got := regexp.MustCompile(`\S+9 \. \d+`).FindAllString(shell("nft --numeric list table inet meshd"), -1)
	slices.Sort(got)

	if want := []string{"240.0.0.9 . 1", "240.0.0.9 . 2", "fd00:1::9 . 3"}; !slices.Equal(got, want) {
		t.Errorf("blocked %q, want %q", got, want)
	}
}
