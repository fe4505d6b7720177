package sim_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// emptyService is the alert about a service without instances, which needs no host.
const emptyService = "service_empty/default/db"

// A pager is a webhook that keeps its notices.
type pager struct {
	mu      sync.Mutex
	notices []client.Notice
}

func (p *pager) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	var notice client.Notice
	if err := json.NewDecoder(req.Body).Decode(&notice); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	p.notices = append(p.notices, notice)
}

// about returns "+" for each time that an alert fired and "-" for each time that it resolved, and the last link.
func (p *pager) about(id string) (changes, link string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, notice := range p.notices {
		for i, one := range slices.Concat(notice.Firing, notice.Resolved) {
			switch {
			case one.ID != id:
			case i < len(notice.Firing):
				changes, link = changes+"+", one.URL
			default:
				changes, link = changes+"-", one.URL
			}
		}
	}

	return changes, link
}

// An alertCluster is three servers and no hosts.
type alertCluster struct {
	*sim.Mesh
	t     *testing.T
	pager *pager
}

func newAlertCluster(t *testing.T, mesh *sim.Mesh, withReceiver bool) *alertCluster {
	t.Helper()

	c := &alertCluster{Mesh: mesh, t: t, pager: new(pager)}
	mesh.AddServers(3)

	if withReceiver {
		listener := check.Must(mesh.Network.Host("10.0.9.1").Listen(9000))
		webhook := &http.Server{Handler: c.pager, ReadHeaderTimeout: time.Minute}
		t.Cleanup(func() { check.NoError(t, webhook.Close()) })

		go func() { _ = webhook.Serve(listener) }() // it ends with Close

		for _, s := range mesh.Servers {
			s.Config.Alerts = server.AlertsConfig{Webhooks: []server.AlertReceiver{{URL: "http://10.0.9.1:9000/"}}, Dialer: s.Net}
		}
	}

	mesh.StartServers()
	time.Sleep(time.Minute) // until all servers are voters

	return c
}

func (c *alertCluster) leader() (leader *sim.Server) {
	c.t.Helper()

	check.NoError(c.t, sim.Await(time.Minute, func() error {
		for _, leader = range c.Servers {
			if !leader.Running() {
				continue
			}

			members, err := leader.API.Members(c.Context())
			if err == nil && slices.ContainsFunc(members.Members, func(m client.Member) bool { return m.Leader && m.Name == leader.String() }) {
				return nil
			}
		}

		return errors.New("there is no leader")
	}))

	return leader
}

func (c *alertCluster) breakService() {
	c.t.Helper()

	spec := json.RawMessage(`{"name": "db", "ports": [{"name": "main"}]}`)
	_, err := c.leader().API.Apply(c.Context(), client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindService, Spec: spec}}})
	check.NoError(c.t, err)
}

func (c *alertCluster) repairService() {
	c.t.Helper()

	_, err := c.leader().API.Delete(c.Context(), client.Ref{Kind: client.KindService, Parts: []string{"default", "db"}}, client.AnyRevision)
	check.NoError(c.t, err)
}

// changeLeaders restarts the leader every 20 seconds.
func (c *alertCluster) changeLeaders(times int) {
	for range times {
		next := time.Now().Add(20 * time.Second)

		leader := c.leader()
		leader.PowerOff()
		time.Sleep(5 * time.Second)
		leader.Start()
		leader.AwaitStarted()

		time.Sleep(time.Until(next))
	}
}

// incident returns the only incident about an alert, on which all running servers must agree.
func (c *alertCluster) incident(alertID string) (agreed client.Incident) {
	c.t.Helper()

	for _, s := range c.Servers {
		if !s.Running() {
			continue
		}

		list := check.Must(s.API.Incidents(c.Context(), client.IncidentQuery{}))
		found := slices.DeleteFunc(slices.Clone(list.Incidents), func(one client.Incident) bool { return one.Cause.ID != alertID })

		if len(found) != 1 || agreed.ID != "" && (found[0].ID != agreed.ID || !found[0].End.Equal(agreed.End)) {
			c.t.Fatalf("want one incident about %s, like %+v, but %s has %+v", alertID, agreed, s, list.Incidents)
		}
		agreed = found[0]
	}

	return agreed
}

func (c *alertCluster) requireSent(alertID, want string) {
	c.t.Helper()

	if got, _ := c.pager.about(alertID); got != want {
		c.t.Fatalf("about %s, the webhook got %q, want %q", alertID, got, want)
	}
}

func TestNotificationsSurviveElections(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		c := newAlertCluster(t, mesh, true)

		c.breakService()
		c.changeLeaders(1)
		c.requireSent(emptyService, "")

		c.changeLeaders(2)
		c.requireSent(emptyService, "+")

		c.changeLeaders(3)
		c.requireSent(emptyService, "+")

		open := c.incident(emptyService)
		if !open.End.IsZero() {
			t.Errorf("the incident has ended: %+v", open)
		}

		c.repairService()
		c.changeLeaders(4)
		c.requireSent(emptyService, "+-")

		if _, link := c.pager.about(emptyService); !strings.HasPrefix(link, "https://10.0.0.") || !strings.HasSuffix(link, ":7400/ui/#/incidents?id="+open.ID) {
			t.Errorf("incident %s has the link %s", open.ID, link)
		}
		if ended := c.incident(emptyService); ended.ID != open.ID || ended.End.IsZero() {
			t.Errorf("%+v became %+v", open, ended)
		}
	})
}

func TestAlertsWithoutQuorum(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		c := newAlertCluster(t, mesh, true)

		c.breakService()
		time.Sleep(15 * time.Second)

		survivor := c.Servers[2]
		c.Servers[0].PowerOff()
		c.Servers[1].PowerOff()
		time.Sleep(90 * time.Second)

		const serverDown = "server_down/server-1"
		c.requireSent(emptyService, "+")
		c.requireSent(serverDown, "+")
		c.requireSent("no_leader/server-3", "+")
		c.requireSent("no_leader", "")

		open := c.incident(emptyService)
		outage := c.incident("no_leader")

		c.Logf("what the deputy sent survives its restart, and the next leader neither repeats nor forgets it")
		survivor.Stop()
		c.StartServers()
		time.Sleep(2 * time.Minute)

		c.requireSent(emptyService, "+")
		c.requireSent(serverDown, "+-")

		if got := c.incident(emptyService); got.ID != open.ID || !got.End.IsZero() {
			t.Errorf("%+v became %+v", open, got)
		}
		if got := c.incident("no_leader"); got.ID != outage.ID || got.End.Sub(got.Start) < time.Minute {
			t.Errorf("%+v became %+v", outage, got)
		}

		c.repairService()
		time.Sleep(time.Minute)
		c.requireSent(emptyService, "+-")
	})
}

func TestPartitionedServersRecordOneIncident(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		c := newAlertCluster(t, mesh, true)

		c.Logf("all servers record the incident on their own")
		c.breakService()
		time.Sleep(time.Second)

		for i, s := range c.Servers {
			c.Network.Partition(s.Net, c.Servers[(i+1)%3].Net)
		}
		time.Sleep(20 * time.Second)
		c.Network.Heal()
		time.Sleep(2 * time.Minute)

		c.incident(emptyService)
		c.requireSent(emptyService, "+")
	})
}

func TestIncidentsAreRecordedWithoutReceivers(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		c := newAlertCluster(t, mesh, false)

		c.breakService()
		time.Sleep(time.Minute)
		c.repairService()
		time.Sleep(time.Minute)

		before := c.incident(emptyService)
		if lasted := before.End.Sub(before.Start); lasted < 40*time.Second || lasted > time.Minute {
			t.Errorf("the incident lasted %s: %+v", lasted, before)
		}

		c.StopServers()
		c.StartServers()

		if after := c.incident(emptyService); after.ID != before.ID || !after.End.Equal(before.End) {
			t.Errorf("%+v became %+v", before, after)
		}

		for _, s := range c.Servers {
			if strings.Contains(s.Log(), "there is no leader") {
				t.Errorf("%s scanned although there was a leader", s)
			}
		}
	})
}

func TestSilenceSurvivesElectionsAndExpires(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		c := newAlertCluster(t, mesh, true)
		api := c.Servers[0].API

		request := client.SilenceRequest{Service: "db", Duration: catalog.Duration(2 * time.Minute), Comment: "migration"}
		silence := check.Must(api.Silence(c.Context(), request))

		c.breakService()
		c.changeLeaders(4)
		c.requireSent(emptyService, "")

		open := c.incident(emptyService)
		if got := open.Cause.Silenced; got == nil || got.Comment != request.Comment {
			t.Errorf("the incident has the silence %+v", got)
		}
		check.Must(api.Acknowledge(c.Context(), open.ID, client.AcknowledgeRequest{Comment: "on it"}))

		time.Sleep(time.Until(silence.Until) + 11*time.Second)
		c.requireSent(emptyService, "+")

		c.repairService()
		time.Sleep(3 * time.Minute)

		if got := c.incident(emptyService).Cause; got.Acknowledged == nil || got.Acknowledged.Comment != "on it" || got.Silenced != nil {
			t.Errorf("the incident ended with %+v and %+v", got.Acknowledged, got.Silenced)
		}
		if _, err := api.Unsilence(c.Context(), silence.ID); !strings.Contains(fmt.Sprint(err), "does not exist") {
			t.Errorf("the expired silence is still stored: %v", err)
		}
	})
}
