//go:build integration

package packages_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/websocket"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// A longSession exchanges data on one connection, and fails once that has been closed. It never reconnects.
type longSession func() error

// closedError is the error of a longSession that knows when it was closed.
type closedError struct {
	at     time.Time
	output string
}

func (e *closedError) Error() string { return e.output }

const localSQL = "psql --host 127.0.0.1 --username postgres --no-align --tuples-only --command "

func startPostgres(d *machines.Debian) {
	d.Must(`bin=$(ls -d /usr/lib/postgresql/*/bin | tail -1) && install -d -o postgres /tmp/pg && cd /tmp/pg &&
runuser -u postgres -- $bin/initdb --no-sync --auth trust data &&
systemd-run --quiet --unit db --uid postgres $bin/postgres -D /tmp/pg/data -k /tmp/pg -h 127.0.0.1 -c fsync=off`)

	check.Retry(d.T, "PostgreSQL starts", func() error {
		_, err := d.Try(localSQL + "'create table events (at timestamp default now())'")
		return err
	})
}

// openTransaction starts a transaction in psql. Each exchange inserts a row, and checks the transaction's ID.
func openTransaction(t *testing.T, client *machines.Debian) longSession {
	t.Helper()

	psql := client.Shell(t.Context(), "exec psql -h 127.0.0.1 -p 9001 -U postgres --quiet --no-align --tuples-only -v ON_ERROR_STOP=1 2>&1")
	input := check.Must(psql.StdinPipe())
	results := bufio.NewReader(check.Must(psql.StdoutPipe()))
	check.NoError(t, psql.Start())
	t.Cleanup(func() { _ = psql.Wait() }) // the test's context has killed it

	query := func(sql string) (string, error) {
		if _, err := fmt.Fprintln(input, sql); err != nil {
			return "", err
		}
		return results.ReadString('\n')
	}

	id, err := query("begin; select txid_current();")
	check.NoError(t, err)

	return func() error {
		got, err := query("insert into events default values returning txid_current();")
		if err == nil && got != id {
			return fmt.Errorf("psql printed %q, want transaction %q", got, id)
		}
		return err
	}
}

// openReplication streams the WAL with pg_receivewal. Each exchange commits a row, and waits until the receiver has flushed it.
func openReplication(t *testing.T, client, primary *machines.Debian) longSession {
	t.Helper()

	client.Must(`mkdir /tmp/wal && systemd-run --quiet --unit replica \
pg_receivewal -h 127.0.0.1 -p 9002 -U postgres --directory /tmp/wal --synchronous --no-loop`)

	return func() error {
		primary.Must(localSQL + "'insert into events default values'")
		position := primary.Must(localSQL + "'select pg_current_wal_flush_lsn()'")
		flushed := fmt.Sprintf(`"select flush_lsn >= '%s' from pg_stat_replication"`, position)

		var exited error
		check.Eventually(t, "pg_receivewal catches up or exits", func() bool {
			if _, err := client.Try("systemctl is-active replica"); err != nil {
				exited = replicaExit(t, client)
				return true
			}
			return primary.Must(localSQL+flushed) == "t"
		})

		return exited
	}
}

// replicaExit asks systemd when pg_receivewal exited, because an exchange runs several commands before it notices.
func replicaExit(t *testing.T, client *machines.Debian) error {
	t.Helper()

	exit := client.Must("systemctl show replica --property ExecMainExitTimestamp --value --timestamp us+utc")
	at, err := time.Parse("Mon "+time.DateTime+" MST", exit)
	check.NoError(t, err)

	return &closedError{at: at, output: client.Must("journalctl --unit replica --output cat")}
}

// serveHTTP serves a WebSocket echo at /socket, and an empty response elsewhere.
func serveHTTP(t *testing.T, listener net.Listener) {
	t.Helper()

	routes := http.NewServeMux()
	routes.HandleFunc("/", func(http.ResponseWriter, *http.Request) {})
	routes.Handle("/socket", websocket.Handler(func(conn *websocket.Conn) {
		_, _ = io.Copy(conn, conn) // the client reports failures
	}))

	server := &http.Server{Handler: routes}
	go server.Serve(listener) //nolint:errcheck // it ends with Close
	t.Cleanup(func() { _ = server.Close() })
}

func openWebSocket(t *testing.T, client *machines.Debian) longSession {
	t.Helper()

	conn, err := client.Dial("127.0.0.1:9003")
	check.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })

	socket, err := websocket.NewClient(check.Must(websocket.NewConfig("ws://chat/socket", "http://chat")), conn)
	check.NoError(t, err)

	return func() error { return echo(socket) }
}

func serveGRPC(t *testing.T, listener net.Listener) *health.Server {
	t.Helper()

	server, service := grpc.NewServer(), health.NewServer()
	grpc_health_v1.RegisterHealthServer(server, service)
	go server.Serve(listener) //nolint:errcheck // it ends with Stop
	t.Cleanup(server.Stop)

	return service
}

// openGRPCStream watches a health status. Each exchange changes the status, and receives the update.
func openGRPCStream(t *testing.T, client *machines.Debian, service *health.Server) longSession {
	t.Helper()

	dial := func(_ context.Context, address string) (net.Conn, error) { return client.Dial(address) }
	conn := check.Must(grpc.NewClient("passthrough:///127.0.0.1:9004",
		grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials())))
	t.Cleanup(func() { _ = conn.Close() })

	stream, err := grpc_health_v1.NewHealthClient(conn).Watch(t.Context(), &grpc_health_v1.HealthCheckRequest{})
	check.NoError(t, err)
	last, err := stream.Recv()
	check.NoError(t, err)

	return func() error {
		if last.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING {
			service.Shutdown()
		} else {
			service.Resume()
		}

		last, err = stream.Recv()
		return err
	}
}

// load runs clients in the background, and fails the test for each of their errors.
type load struct {
	t       *testing.T
	done    chan struct{}
	clients sync.WaitGroup
	// stop waits for the clients to finish. It can be called more than once.
	stop func()

	requests, reconnects atomic.Int64
}

func newLoad(t *testing.T) *load {
	t.Helper()

	l := &load{t: t, done: make(chan struct{})}
	l.stop = sync.OnceFunc(func() {
		close(l.done)
		l.clients.Wait()
	})
	t.Cleanup(l.stop)

	return l
}

func (l *load) repeat(what string, interval time.Duration, call func() error) {
	l.clients.Go(func() {
		for next := time.Tick(interval); ; {
			select {
			case <-l.done:
				return
			case <-next:
			}

			if err := call(); err != nil {
				l.t.Errorf("%s failed at %s: %v", what, time.Now().Format(time.StampMilli), err)
			}
		}
	})
}

// addShortRequests sends HTTP requests with keep-alive, and TCP calls on new connections.
func (l *load) addShortRequests(client *machines.Debian) {
	const interval = 20 * time.Millisecond

	dial := func(_ context.Context, _, address string) (net.Conn, error) { return client.Dial(address) }
	web := &http.Client{Timeout: check.Timeout, Transport: &http.Transport{DialContext: dial}}

	l.repeat("an HTTP request", interval, func() error {
		l.requests.Add(1)

		// Unlike a GET, the client never retries a POST that it has sent.
		response, err := web.Post("http://127.0.0.1:9005/", "text/plain", strings.NewReader("order"))
		if err != nil {
			return err
		}
		defer response.Body.Close() //nolint:errcheck // only read

		body, err := io.ReadAll(response.Body)
		if response.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", response.Status, body)
		}
		return err
	})

	l.repeat("a TCP call", interval, func() error {
		l.requests.Add(1)
		return echoOnce(client)
	})
}

// addPooledConnection opens a connection that stays in use, and is replaced whenever it is closed.
func (l *load) addPooledConnection(client *machines.Debian) {
	conn := openEcho(l.t, client)

	l.repeat("a pool's reconnect", 200*time.Millisecond, func() error {
		if echo(conn) == nil {
			return nil
		}

		l.reconnects.Add(1)
		replacement, err := client.Dial(echoUpstream)
		if err != nil {
			return err
		}
		l.t.Cleanup(func() { _ = replacement.Close() })

		conn = replacement
		return echo(conn)
	})
}
