//go:build integration

package fault_test

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/failpoint"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestFailpoints covers crashes of servers under load: one of three, the leader or not,
// panics in the middle of something and is started again. What lies in the way of a
// lone store's whole life, such as its snapshots, is in tests/fault/planted.
func TestFailpoints(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3, Faulty: true})
		l := c.Load(r.Random, 8, 200)
		points := slices.DeleteFunc(failpoint.Points(), func(p string) bool {
			return strings.HasPrefix(p, "snapshot-") || strings.HasPrefix(p, "truncate-") || strings.HasPrefix(p, "key-")
		})
		r.Random.Shuffle(len(points), func(i, j int) { points[i], points[j] = points[j], points[i] })
		for i, point := range points {
			victim := c.Leader()
			if i%2 == 1 {
				victim = c.Others(victim)[r.Random.IntN(2)]
			}
			victim.Kill()
			dies(r, victim, point+"=panic")
			victim.Start()
			victim.Ready(check.Timeout)
			l.NextAck(r.T, l.Now(), check.Timeout)
		}
		l.Check(r.T)
		r.Logf("panics under load: %d of %d points hit, 0 acknowledged writes lost", len(points), len(points))
	})
}

// TestFirstStart covers crashes during the first start: a server dies before or after the key
// of its certificate authority is stored. The next start makes or finds one cluster.
func TestFirstStart(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Faulty: true})
		s := c.Servers[0]
		for _, point := range []string{failpoint.KeyWriteBefore, failpoint.KeyWriteAfter, failpoint.CASignBefore} {
			s.Kill()
			if err := os.RemoveAll(s.Data()); err != nil {
				r.Fatal(err)
			}
			dies(r, s, point+"=exit")
			c.Roots = ca.Bundle{}
			s.Start()
			s.Ready(check.Timeout)
			if n := len(c.Roots.Roots("mesh.example.com")); n != 1 {
				r.Errorf("%s: %d roots", point, n)
			}
			s.Kill()
			s.Start()
			s.Ready(check.Timeout)
			if _, err := s.API().List(r.Context(), client.KindNamespace, client.Selection{}); err != nil {
				r.Errorf("%s: the certificate authority is another one after a restart: %v", point, err)
			}
		}
	})
}

// dies starts a server with a failpoint and waits until that has ended it.
func dies(r *cluster.Run, s *cluster.Server, setting string) {
	r.Helper()
	env := s.Env
	s.Env = append(slices.Clone(env), failpoint.EnvPoints+"="+setting)
	s.Start()
	s.Env = env
	ends(r, s)
	point, _, _ := strings.Cut(setting, "=")
	if log, err := os.ReadFile(s.Process.Log); err != nil || !strings.Contains(string(log), "failpoint "+point) {
		r.Fatalf("%s ended, and not at %s: %v", s.Name, point, err)
	}
}
