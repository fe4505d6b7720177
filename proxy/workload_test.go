package proxy_test

import (
	"testing"

	"github.com/meshd/meshd/proxy"
)

func TestAdmits(t *testing.T) {
	in := func(cgroups ...string) proxy.Process { return proxy.Process{User: 7, Cgroups: cgroups} }
	web, box := proxy.Workload{Unit: "web.service"}, proxy.Workload{Cgroups: []string{":/docker/abc"}}
	for name, row := range map[string]struct {
		workload proxy.Workload
		process  proxy.Process
		want     bool
	}{
		"nothing named":                {proxy.Workload{}, proxy.Process{}, false},
		"root":                         {proxy.Workload{User: new(uint32(0))}, proxy.Process{}, true},
		"unit":                         {web, in(":/system.slice/web.service/worker"), true},
		"unit, version 1":              {web, in(":/", "name=systemd:/system.slice/web.service"), true},
		"a user's unit of that name":   {web, in(":/user.slice/user@7.service/app.slice/web.service"), false},
		"another controller's group":   {web, in("cpu:/system.slice/web.service"), false},
		"an escaped name":              {proxy.Workload{Unit: `a\x2db@*.service`}, in(`:/a\x2db@1.service`), true},
		"the unit, but another user":   {proxy.Workload{Unit: "web.service", User: new(uint32(8))}, in(":/web.service"), false},
		"below a group":                {box, in(":/docker/abc/init.scope"), true},
		"a group with a longer name":   {box, in(":/docker/abcd"), false},
		"the same name somewhere else": {box, in(":/user.slice/docker/abc"), false},
		"an unknown program":           {proxy.Workload{Path: "/bin/web"}, in(), false},
		"a grandchild":                 {proxy.Workload{Ancestor: 5}, proxy.Process{Ancestors: []int{9, 7, 5, 1}}, true},
		"a sibling":                    {proxy.Workload{Ancestor: 5}, proxy.Process{Ancestors: []int{6, 1}}, false},
	} {
		if got := row.workload.Admits(row.process); got != row.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}
