package adopt_test

import (
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestClosingNamesTheUnitsUser(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	r.edit(func() { r.discovery.Workloads[0].User = "mysql" })
	r.run(0, "adopt db --to enforced --yes", "~Tools that run")
	r.run(0, "adopt db --dry-run", "Tools that run as mysql on b may be refused", "~nodes allow")
	r.run(0, "adopt db --to closed --keep-open db:3306 --dry-run", "~Tools that run")

	for user, want := range map[client.UnitUser][]string{
		{Name: "mysql"}:                       {"nodes allow b mysql-on-b", `user = "mysql"`, "intention allow mysql-on-b db", "~+ intention"},
		{Name: "_A'${b}"}:                     {"nodes allow b a-b-on-b-", `user = "_A'"'"'$${b}"`},
		{Name: "mysql", Service: name("dba")}: {"intention allow dba db", "~services.d"},
		{Name: "mysql", Service: name("web")}: {"~Tools that run"},
		{Name: "mysql", Exempt: true}:         {"~Tools that run"},
	} {
		r.edit(func() { r.discovery.Workloads[0].Users = []client.UnitUser{user} })
		r.run(0, "adopt db --dry-run", want...)
	}
}
