//go:build integration

package adoption_test

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// maxDjangoCommands allows for five commands on the server, a join and an accept on each of five machines, and four reloads.
const maxDjangoCommands = 19

// The pages of testdata/django. They use POST, because nginx hides a broken connection by repeating a GET.
var (
	orderPage    = page{http.MethodPost, "ops", ":80/order", "served by"}
	haproxyPage  = page{http.MethodPost, "ops", ":80/report/either", "served by"}
	nginxPage    = page{http.MethodPost, "ops", ":8080/report/either", "served by"}
	floatingPage = page{http.MethodPost, "ops", ":80/report/floating", "served by"}
	// slowPage connects to its database late, so a graceful stop of the application must still be able to.
	slowPage = page{http.MethodPost, "ops", ":80/report/either?delay=1", "served by"}
)

func djangoStack() application {
	const reloadApp = "systemctl reload gunicorn && systemctl restart celery"

	return application{
		name:     "django",
		machines: []string{"db1", "db2", "app1", "app2", "ops"},
		pages:    []page{orderPage, nginxPage, floatingPage},
		public:   []string{"haproxy", "nginx", "prometheus"},
		privatePorts: map[string][]string{
			"db1":  {"5432", "6432", "9100"},
			"db2":  {"5432", "6379", "9100"},
			"app1": {"8000", "9100"},
			"app2": {"8000", "9100"},
			"ops":  {"9100"},
		},
		reloads: map[string]string{
			"db2":  "systemctl restart " + postgresUnit,
			"app1": reloadApp,
			"app2": reloadApp,
			"ops":  "systemctl restart prometheus",
		},
		awaitJobs: awaitDjangoJobs,
	}
}

// TestDjangoStack adopts a stack with redundant hosts, and disrupts it in the same ways before and afterward.
// To run one disruption, use -run TestDjangoStack//NAME.
func TestDjangoStack(t *testing.T) {
	meshd := programs.Deb(t)
	app := djangoStack()
	s := startSite(t, app)
	s.awaitDjangoStack(t)

	control := map[string]outcome{}
	t.Run("direct", func(t *testing.T) {
		for _, d := range disruptions(app) {
			t.Run(d.name, func(t *testing.T) { control[d.name] = s.disrupt(t, d) })
		}
	})

	s.installPackage(t, meshd, app.machines...)
	s.checkPrivatePorts(t, app, true)
	s.underLoad(t, app, "adoption", func() { s.adopt(t, app) })
	s.checkPrivatePorts(t, app, false)

	t.Logf("the adoption took %d commands", s.commands)
	if s.commands > maxDjangoCommands {
		t.Errorf("want at most %d commands", maxDjangoCommands)
	}

	t.Run("closed", func(t *testing.T) {
		for _, d := range disruptions(app) {
			t.Run(d.name, func(t *testing.T) {
				compare(t, control[d.name], s.disrupt(t, d))
				s.checkPrivatePorts(t, app, false)
			})
		}
	})
}

// awaitDjangoStack waits until every part of the stack is in use.
func (s *site) awaitDjangoStack(t *testing.T) {
	t.Helper()

	s.awaitBackends(t, haproxyPage)
	s.awaitBackends(t, nginxPage)
	s.awaitContent(t, floatingPage, "from the primary")
	awaitDjangoJobs(t, s)
}

// awaitBackends waits until a balancer uses both application hosts.
func (s *site) awaitBackends(t *testing.T, p page) {
	t.Helper()

	s.awaitContent(t, p, "served by app1")
	s.awaitContent(t, p, "served by app2")
}

func (s *site) awaitContent(t *testing.T, p page, content string) {
	t.Helper()

	p.content = content
	check.Retry(t, p.portAndPath+" contains "+content, func() error { return s.fetch(p).err })
}

// awaitDjangoJobs waits until the replica has seen both Celery workers ship a new order, and Prometheus has scraped every machine again.
func awaitDjangoJobs(t *testing.T, s *site) {
	t.Helper()

	start := time.Now()
	const query = "cd / && runuser -u postgres -- psql shop --no-align --tuples-only --command '%s'"
	lastOrder := s.machines["db1"].Must(fmt.Sprintf(query, "SELECT coalesce(max(id), 0) FROM orders"))

	check.Retry(t, "both workers ship orders", func() error {
		if err := s.fetch(orderPage).err; err != nil {
			return err
		}

		workers, err := s.machines["db2"].Try(fmt.Sprintf(query, "SELECT count(DISTINCT shipped_by) FROM orders WHERE id > "+lastOrder))
		if err != nil || strings.TrimSpace(workers) != "2" {
			return fmt.Errorf("the replica counts these workers: %s", workers)
		}

		return nil
	})

	scraped := fmt.Sprintf("count(up == 1 and timestamp(up) > %d)", start.Unix())
	s.awaitContent(t, page{http.MethodGet, "ops", ":9090/api/v1/query?query=" + url.QueryEscape(scraped), ""}, `"5"]`)
}
