//go:build integration

package hybrid_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/e2e/hybrid/knock"
	"github.com/meshd/meshd/tests/testutil/check"
)

const reachPage = "../../../docs/reference/threat-model.md"

// TestReach holds the tables of "Who can connect to what" against a mesh that has everything on.
func TestReach(t *testing.T) {
	t.Parallel()
	rows := readRows(t)
	w := newWorld(t)
	doors := w.doors()
	var entries, refusals, finals []attempt
	for _, a := range w.attempts(rows, doors) {
		switch {
		case a.want == knock.Refused:
			refusals = append(refusals, a)
		case slices.Contains(a.door.final, a.route):
			finals = append(finals, a)
		default:
			entries = append(entries, a)
		}
	}

	w.settle(entries...) // first, as a door that isn't there yet would refuse everybody
	check.Within(t, patience, "each socket has a row", func() string { return w.compareListeners(doors) })
	w.checkDrops(entries)
	w.settle(refusals...)
	w.settle(entries...) // again, as a program that has ended would, too
	slices.SortStableFunc(finals, func(a, b attempt) int {
		return slices.Index(a.door.final, a.route) - slices.Index(b.door.final, b.route)
	})
	for _, a := range finals {
		w.settle(a)
	}
	t.Logf("%d rows, %d doors, %d visitors: %d requests admitted, %d refused", len(rows), len(doors), len(w.visitors), len(entries)+len(finals), len(refusals))
}

// settle repeats attempts until each has ended as it should. One that gets in and shouldn't ends the test.
func (w *world) settle(attempts ...attempt) {
	round := func() string {
		attempts = w.try(attempts)
		if slices.ContainsFunc(attempts, func(a attempt) bool { return a.got.Verdict == knock.Admitted }) {
			w.t.Fatalf("these must be refused:\n%s", describe(attempts))
		}
		return describe(attempts)
	}
	round() // the long one, which takes what the machine needs
	check.Within(w.t, 2*patience, "each attempt ends as its row says", round)
}

// A row is one of the page, without links and backticks.
type row struct {
	socket, who string
	// patterns are those of routes. Without any, the row has all routes that no row before it has.
	patterns []string
	yes      map[position]bool
}

func readRows(t *testing.T) (rows []row) {
	t.Helper()
	page, err := os.ReadFile(reachPage)
	check.NoError(t, err)
	code, link := regexp.MustCompile("`([^`]+)`"), regexp.MustCompile(`\[([^]]+)\]\([^)]+\)`)
	var header []string
	for line := range strings.Lines(link.ReplaceAllString(string(page), "$1")) {
		cells := strings.Split(strings.TrimSuffix(strings.TrimPrefix(line, "|"), "|\n"), "|")
		plain := make([]string, len(cells))
		for i, cell := range cells {
			plain[i] = strings.TrimSpace(strings.ReplaceAll(cell, "`", ""))
		}
		switch {
		case !strings.HasPrefix(line, "|"):
			header = nil
		case plain[0] == "socket":
			header = plain
		case header != nil && plain[0] != "---":
			r := row{socket: plain[0], who: plain[2], yes: map[position]bool{}}
			if r.socket == "" {
				r.socket = rows[len(rows)-1].socket
			}
			for _, match := range code.FindAllStringSubmatch(cells[1], -1) {
				if strings.HasPrefix(match[1], "/") || match[1] != strings.ToLower(match[1]) {
					r.patterns = append(r.patterns, match[1])
				}
			}
			for i, cell := range plain[3:] {
				r.yes[position(header[3+i])] = cell == "yes"
			}
			rows = append(rows, r)
		}
	}
	return rows
}

// matches compares the path of a route of HTTP, or the name of a method of gRPC.
func matches(pattern, route string) bool {
	_, name, isHTTP := strings.Cut(route, " ")
	if !isHTTP {
		name = path.Base(route)
	}
	prefix, open := strings.CutSuffix(pattern, "*")
	return name == pattern || open && strings.HasPrefix(name, prefix)
}

// An attempt is one route, tried by one visitor.
type attempt struct {
	door    *door
	route   string
	visitor *visitor
	want    knock.Verdict
	got     knock.Outcome
}

// attempts gives each route to its row, and each row to all visitors.
func (w *world) attempts(rows []row, doors []*door) (all []attempt) {
	left := map[*door][]string{}
	for _, d := range doors {
		if left[d] = slices.Clone(d.routes); len(d.routes) == 0 {
			left[d] = []string{""}
		}
	}
	for _, r := range rows {
		may, known := w.rights()[r.who]
		if !known || !slices.ContainsFunc(doors, func(d *door) bool { return d.name == r.socket }) {
			w.t.Errorf("%s: the test doesn't know the socket %q, or who %q is", reachPage, r.socket, r.who)
			continue
		}
		for _, v := range w.visitors {
			got := slices.ContainsFunc(w.visitors, func(o *visitor) bool { return o.position == v.position && may(o) })
			if says, ok := r.yes[v.position]; v.position != insider && (!ok || says != got) {
				w.t.Errorf("%s, %s: the column %q doesn't follow from %q", reachPage, r.socket, v.position, r.who)
			}
		}
		needsNothing := slices.ContainsFunc(w.visitors, func(v *visitor) bool { return v.bare() && may(v) })
		for _, d := range doors {
			if d.name != r.socket {
				continue
			}
			var own []string
			own, left[d] = w.split(r, left[d])
			for _, v := range w.visitors {
				want := map[bool]knock.Verdict{true: knock.Admitted, false: knock.Refused}[may(v)]
				// A certificate can't be shown without TLS, and a wrong credential may spoil a request that needs none.
				if v.key != nil && d.ServerName == "" || may(v) && needsNothing && !v.bare() {
					continue
				}
				for _, route := range own {
					all = append(all, attempt{door: d, route: route, visitor: v, want: want})
				}
			}
		}
	}
	for d, routes := range left {
		if len(routes) > 0 {
			w.t.Errorf("%s has no row for %s %q", reachPage, d.name, routes)
		}
	}
	return all
}

// split returns the routes that a row has, and the others.
func (w *world) split(r row, routes []string) (own, others []string) {
	for _, route := range routes {
		if len(r.patterns) == 0 || slices.ContainsFunc(r.patterns, func(p string) bool { return matches(p, route) }) {
			own = append(own, route)
		} else {
			others = append(others, route)
		}
	}
	for _, pattern := range r.patterns {
		if !slices.ContainsFunc(own, func(route string) bool { return matches(pattern, route) }) {
			w.t.Errorf("%s: %s has no route %s", reachPage, r.socket, pattern)
		}
	}
	if len(own) == 0 {
		w.t.Errorf("%s: a row of %s has no routes", reachPage, r.socket)
	}
	return own, others
}

// try makes attempts, and returns those that end otherwise than they should.
func (w *world) try(attempts []attempt) (wrong []attempt) {
	type trip struct {
		visitor *visitor
		from    *host
	}
	trips := map[trip]map[*door][]attempt{}
	for _, a := range attempts {
		at := trip{a.visitor, a.visitor.start(a.door)}
		if trips[at] == nil {
			trips[at] = map[*door][]attempt{}
		}
		trips[at][a.door] = append(trips[at][a.door], a)
	}
	var mu sync.Mutex
	var group sync.WaitGroup
	turns := make(chan struct{}, 6) // a handshake that times out in a crowd would pass for a refusal
	for at, byDoor := range trips {
		turns <- struct{}{}
		group.Go(func() {
			defer func() { <-turns }()
			found := w.visit(at.visitor, at.from, slices.Collect(maps.Values(byDoor)))
			mu.Lock()
			defer mu.Unlock()
			wrong = append(wrong, found...)
		})
	}
	group.Wait()
	return wrong
}

// visit is try for one process. Each list of attempts is for one door.
func (w *world) visit(v *visitor, from *host, lists [][]attempt) (wrong []attempt) {
	knocks := make([]knock.Knock, len(lists))
	for i, list := range lists {
		knocks[i] = v.knock(list[0].door)
		for _, a := range list {
			r := knock.Request{Route: a.route}
			if a.route == "POST /v1/agent/pre-shutdown" {
				r.Delay = 25 * time.Second // the agent announces the drain, and then waits up to 20 seconds for connections to close
			}
			if a.door.body != nil {
				r.Body = a.door.body(v, a.route)
			}
			knocks[i].Requests = append(knocks[i].Requests, r)
		}
	}
	input, err := json.Marshal(knocks)
	var output, problems bytes.Buffer
	var outcomes [][]knock.Outcome
	if err == nil {
		cmd := from.Command(w.t.Context(), "sh", "-c", v.enter+" "+bin+"/client")
		cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(input), &output, &problems
		err = cmp.Or(cmd.Run(), json.Unmarshal(output.Bytes(), &outcomes))
	}
	if err != nil {
		w.t.Errorf("the client of %s: %v\n%s", v.name, err, &problems)
	}
	for i, list := range outcomes {
		for j, got := range list {
			a := lists[i][j]
			if a.got = got; got.Verdict != a.want {
				wrong = append(wrong, a)
			}
		}
	}
	return wrong
}

func describe(attempts []attempt) string {
	lines := make([]string, len(attempts))
	for i, a := range attempts {
		lines[i] = fmt.Sprintf("%s [%s %s] as %s: %s: %s", a.door.name, a.door.Network, a.route, a.visitor.name, a.got.Verdict, a.got.Detail)
	}
	slices.Sort(lines)
	return strings.Join(lines[:min(len(lines), 60)], "\n")
}

// listeners returns the sockets on which the programs of the mesh listen in a network, as "tcp *:7443".
func (h *host) listeners() (all []string) {
	programs := regexp.MustCompile(`\("(meshd|mesh-proxy|meshctl|envoy[^"]*)",`)
	words := strings.NewReplacer("u_str", "unix", "u_dgr", "unixgram", " 0.0.0.0:", " *:", " [::]:", " *:")
	// A unix socket for datagrams counts as established once somebody has connected to it.
	const list = `ss -Hnp --listening --tcp --udp --raw --unix; ss -Hnp --unix | awk '$1 == "u_dgr" && $5 != "*"'`
	for line := range strings.Lines(h.must(list)) {
		if fields := strings.Fields(line); programs.MatchString(line) {
			all = append(all, words.Replace(fields[0]+" "+fields[4]))
		}
	}
	return all
}

// listener waits for a socket whose address can't be known before, and returns the group of the expression.
func (h *host) listener(expression string) (found string) {
	becomes(h.T, "", func() string {
		all := strings.Join(h.listeners(), "\n")
		match := regexp.MustCompile("(?m)^" + expression + "$").FindStringSubmatch(all)
		if match == nil {
			return "no " + expression + " in " + all
		}
		found = match[1]
		return ""
	})
	return found
}

// compareListeners returns how the doors differ from the sockets that are really there.
func (w *world) compareListeners(doors []*door) (problems string) {
	for _, h := range []*host{w.server, w.vm, w.envoy, w.box} {
		there, known := h.listeners(), map[string]bool{}
		for _, d := range doors {
			if socket := d.Network + " " + d.Address; d.where() == h && !d.foreign {
				if known[socket] = true; !slices.Contains(there, socket) {
					problems += fmt.Sprintf("\nnothing listens at %s of %s, for the row %q", socket, h.Name, d.name)
				}
			}
		}
		for _, socket := range there {
			if !known[socket] {
				problems += fmt.Sprintf("\n%s has no row for %s of %s", reachPage, socket, h.Name)
			}
		}
	}
	return problems
}

// checkDrops wants a drop for each datagram that was sent to the port for the answers of a container.
func (w *world) checkDrops(attempts []attempt) {
	sent := len(slices.DeleteFunc(slices.Clone(attempts), func(a attempt) bool { return a.door.name != answersDoor }))
	becomes(w.t, "all", w.vm.output(`curl -sS 127.0.0.1:7491/metrics | awk '/^mesh_udp_dropped_total.*inbound.*idle/ { print ($2 >= %d ? "all" : $2) }'`, sent))
}
