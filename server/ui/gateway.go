package ui

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"time"

	"github.com/meshd/meshd/server/client"
)

// DefaultPort is the gateway's, unless it is taken. A fixed one keeps bookmarks good.
const DefaultPort = 7480

// A Gateway offers the servers' UI and API on the loopback address, without TLS, with the rights of
// its client. Other users of the machine and other pages in the browser can reach that address too,
// so the API demands a key that only Link has. The client's token never reaches the browser.
type Gateway struct {
	listener net.Listener
	key      string
	servers  http.RoundTripper
}

// Listen opens a gateway at a port; 0 is DefaultPort, or a free one. Run closes it.
func Listen(ctx context.Context, port uint16, servers http.RoundTripper) (*Gateway, error) {
	var lc net.ListenConfig
	listener, err := lc.Listen(ctx, "tcp", fmt.Sprintf("127.0.0.1:%d", cmp.Or(port, DefaultPort)))
	if err != nil && port == 0 {
		listener, err = lc.Listen(ctx, "tcp", "127.0.0.1:0")
	}
	if err != nil {
		return nil, fmt.Errorf("listen for the browser: %w", err)
	}
	return &Gateway{listener: listener, key: rand.Text(), servers: servers}, nil
}

// Link returns the address to open. It is a secret for as long as the gateway runs.
func (g *Gateway) Link() string {
	return "http://" + g.listener.Addr().String() + Path + "#key=" + g.key
}

// Run serves until ctx ends.
func (g *Gateway) Run(ctx context.Context) error {
	forward := &httputil.ReverseProxy{
		Rewrite:   func(*httputil.ProxyRequest) {}, // the transport knows the way
		Transport: g.servers,
		ErrorLog:  slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug), // the page tells
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			refuse(w, http.StatusBadGateway, client.Error{Code: cmp.Or(client.CodeOf(err), client.CodeUnreachable), Message: err.Error()})
		},
	}
	server := &http.Server{ReadHeaderTimeout: 10 * time.Second, Handler: http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if Serves(req) || subtle.ConstantTimeCompare([]byte(req.Header.Get("Authorization")), []byte("Bearer "+g.key)) == 1 {
			forward.ServeHTTP(w, req)
			return
		}
		refuse(w, http.StatusUnauthorized, client.Error{
			Code: client.CodeUnauthorized, Message: "this address needs the key in its link", Next: "open the link that meshctl ui or meshd dev has printed",
		})
	})}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(g.listener); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve the browser: %w", err)
	}
	return nil
}

func refuse(w http.ResponseWriter, status int, e client.Error) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]client.Error{"error": e}) // an error means that the browser is gone
}
