package dataplane_test

import (
	"fmt"
	"math"
	"net/http"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestWeightsAndZones sends requests to three applications. Plans change which of them get the requests.
func TestWeightsAndZones(t *testing.T) {
	var apps []string
	for i := range 3 {
		apps = append(apps, serveHTTP(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = fmt.Fprint(w, i) }))
	}
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: apps, intention: allow()})
	c := client(t)
	cluster := &m.a.plan.Clusters[0]
	tests := []struct {
		name       string
		zone       string
		zones      [3]string
		weights    [3]int
		zoneWeight int
		want       [3]float64
	}{
		{"weights", "", [3]string{}, [3]int{1, 2, 5}, 0, [3]float64{.125, .25, .625}},
		{"the same zone", "r1", [3]string{"r1", "r2", ""}, [3]int{}, 1, [3]float64{1, 0, 0}},
		{"half of the zone is gone", "r1", [3]string{"r1", "r2", "r2"}, [3]int{}, 2, [3]float64{.7, .15, .15}},
		{"no zone of one's own", "", [3]string{"r1", "r2", "r2"}, [3]int{}, 0, [3]float64{.333, .333, .333}},
		{"none in the zone", "r9", [3]string{"r1", "r2", "r2"}, [3]int{}, 0, [3]float64{.333, .333, .333}},
	}
	for _, tt := range check.Quick(tests[:2], tests) {
		m.a.plan.Zone, cluster.ZoneWeight = tt.zone, tt.zoneWeight
		for i := range cluster.Endpoints {
			cluster.Endpoints[i].Zone, cluster.Endpoints[i].Weight = tt.zones[i], tt.weights[i]
		}
		m.a.apply()
		const n = 1000
		var got [3]float64
		for range n {
			got[get(t, c, "GET", "http://"+m.upstream+"/", "").body[0]-'0'] += 1. / n
		}
		for i := range got {
			if math.Abs(got[i]-tt.want[i]) > .08 { // five standard deviations
				t.Errorf("%s: shares %.3f, want %.3f", tt.name, got, tt.want)
				break
			}
		}
	}
}

// TestANewInstanceStartsSlowly adds an instance to a service with one.
func TestANewInstanceStartsSlowly(t *testing.T) {
	var apps []string
	for i := range 2 {
		apps = append(apps, serveHTTP(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = fmt.Fprint(w, i) }))
	}
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: apps, intention: allow()})
	cluster := &m.a.plan.Clusters[0]
	both := cluster.Endpoints
	cluster.Endpoints = both[:1:1]
	m.a.apply()
	c := client(t)
	get(t, c, "GET", "http://"+m.upstream+"/", "")
	cluster.Endpoints = both
	m.a.apply()
	added := time.Now()
	const n = 400
	fresh := 0.
	for range n {
		fresh += float64(get(t, c, "GET", "http://"+m.upstream+"/", "").body[0]-'0') / n
	}
	part := min(max(.1, time.Since(added).Seconds()/10), 1) // at the end of the requests, which take well below a second
	if most := part/(1+part) + .1; fresh == 0 || fresh > most {
		t.Errorf("an instance that is new gets %.3f of the requests, want some, and at most %.3f", fresh, most)
	}
}

func TestRetryAfterConcernsOnlyItsRequest(t *testing.T) {
	for _, status := range []int{429, 503} {
		var s script
		m := pairing{}.mesh(t, "", s.app("a"), s.app("b"))
		s.play(answers(status, "Retry-After", "300"))
		m.do("GET /", nil).want(t, status, "")
		first := s.play()
		for n := 0; s.play() != first; n++ {
			if m.do("GET /", nil).want(t, 200, ""); n == 2000 {
				t.Fatalf("after one %d, instance %s gets no requests", status, first)
			}
		}
	}
}

func TestAThrottledUserEjectsNoInstance(t *testing.T) { testUserEjectsNoInstance(t, 429) }

func TestAFailingUserEjectsNoInstance(t *testing.T) { testUserEjectsNoInstance(t, 500) }

func testUserEjectsNoInstance(t *testing.T, failure int) {
	t.Helper()

	var s script
	m := pairing{}.mesh(t, `"settings": {"balance": "maglev", "hash_on": {"header": "x-user"}}`, s.app("a"), s.app("b"))
	instanceOf := func(user string, status int) string {
		s.play(answers(status))
		m.do("GET /", nil, "X-User", user).want(t, status, "")
		return s.play()
	}
	home, other := instanceOf("ann", 200), "b"
	for instanceOf(other, 200) == home {
		other += "b"
	}
	for range 40 {
		same(t, "the user's instance", instanceOf("ann", failure), home)
		instanceOf(other, 200)
	}
}
