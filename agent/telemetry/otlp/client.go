package otlp

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/internal/rejection/grpctls"
)

const (
	exportTimeout = 10 * time.Second
	maxAnswer     = 64 << 10
	protobuf      = "application/x-protobuf"
	// maxConnectionAge forces periodic reconnects, which pick up renewed certificates and DNS changes.
	maxConnectionAge = 10 * time.Minute
)

// signal is the endpoint for one kind of telemetry. Its request has the same wire format as TracesData or MetricsData, which
// avoids linking the generated clients and the gateway that they import.
type signal struct{ name, path, method string }

func traces() signal {
	return signal{"spans", "/v1/traces", "/opentelemetry.proto.collector.trace.v1.TraceService/Export"}
}

func metrics() signal {
	return signal{"metrics", "/v1/metrics", "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export"}
}

// failure describes a failed export. Its cause never includes text from the collector, which might echo credentials.
type failure struct {
	cause   string
	remedy  string        // set if the collector rejected a credential
	final   bool          // OTLP forbids a retry
	unknown bool          // the collector doesn't support the signal
	wait    time.Duration // retry delay requested by the collector
}

// localAddress matches the local address in a connection error. It changes with each attempt, but a problem's text must be stable.
var localAddress = regexp.MustCompile(`\S+:\d+->`)

func unreachable(cause string) *failure {
	return &failure{cause: localAddress.ReplaceAllString(cause, "")}
}

// client exports one signal. It is not safe for concurrent use.
type client struct {
	signal
	cfg       *Config
	userAgent string

	since time.Time
	grpc  *grpc.ClientConn
	tls   *grpctls.Credentials // nil unless grpc uses TLS
	http  *http.Transport
	gzip  *gzip.Writer // reused, because it allocates a megabyte
}

// export sends data and returns the number of rejected items. After a failure it reconnects, which also reloads the TLS files.
func (c *client) export(ctx context.Context, data proto.Message) (rejected uint64, failed *failure) {
	ctx, cancel := context.WithTimeout(ctx, exportTimeout)
	defer cancel()
	headers, err := c.headers()
	if err == nil && time.Since(c.since) > maxConnectionAge {
		err = c.connect()
	}
	if err != nil {
		return 0, unreachable(err.Error())
	}
	send := c.post
	if c.grpc != nil {
		send = c.invoke
	}
	answer, failed := send(ctx, headers, data)
	if failed != nil {
		c.close()
		return 0, failed
	}
	// Field 1 of the response is partial_success, whose field 1 is the rejected count.
	partial, _ := protowire.ConsumeBytes(firstField(answer, protowire.BytesType))
	rejected, _ = protowire.ConsumeVarint(firstField(partial, protowire.VarintType))
	return rejected, nil
}

// firstField returns the encoded value of field 1, or nil if it is missing.
func firstField(message []byte, want protowire.Type) []byte {
	for {
		number, kind, n := protowire.ConsumeField(message)
		if n < 0 {
			return nil
		}
		if number == 1 && kind == want {
			return message[1:n]
		}
		message = message[n:]
	}
}

// CheckFiles validates the files that an export needs. A running agent reports such errors as problems and continues.
func (c *Config) CheckFiles() error {
	reader := client{cfg: c}
	_, ofHeaders := reader.headers()
	_, ofTLS := reader.tlsConfig()
	return errors.Join(ofHeaders, ofTLS)
}

func (c *client) headers() (map[string]string, error) {
	all := map[string]string{"b3": "0"} // the collector may be a mesh upstream, and exports must not be traced
	for name, value := range c.cfg.Headers {
		all[strings.ToLower(name)] = value
	}
	if c.cfg.HeadersFile == "" {
		return all, nil
	}
	data, err := credential.ReadFile(c.cfg.HeadersFile)
	if err != nil {
		return nil, fmt.Errorf("tracing.headers_file: %w", err)
	}
	for i, line := range strings.Split(string(data), "\n") {
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		name, value, ok := strings.Cut(line, ":")
		if name, value = strings.TrimSpace(name), strings.TrimSpace(value); !ok || !validHeader(name, value) {
			return nil, fmt.Errorf("%s:%d: expected NAME: VALUE in ASCII", c.cfg.HeadersFile, i+1)
		}
		all[strings.ToLower(name)] = value
	}
	return all, nil
}

func (c *client) tlsConfig() (*tls.Config, error) {
	secure := &tls.Config{MinVersion: tls.VersionTLS12, ServerName: c.cfg.ServerName}
	var err error
	if secure.RootCAs, err = credential.Roots(c.cfg.CAFile); err != nil {
		return nil, fmt.Errorf("tracing.ca_file: %w", err)
	}
	if c.cfg.CertFile != "" {
		pair, err := credential.KeyPair(c.cfg.CertFile, c.cfg.KeyFile)
		if err != nil {
			return nil, fmt.Errorf("tracing.cert_file and key_file: %w", err)
		}
		secure.Certificates = []tls.Certificate{pair}
	}
	return secure, nil
}

func (c *client) connect() error {
	c.close()
	secure, err := c.tlsConfig()
	if err != nil {
		return err
	}
	if base, protocol := c.cfg.endpoint(); protocol == protocolHTTP {
		c.http = &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: secure, MaxResponseHeaderBytes: maxAnswer}
	} else {
		port, transport := "80", insecure.NewCredentials()
		if base.Scheme == "https" {
			c.tls = grpctls.New(secure)
			port, transport = "443", c.tls
		}
		// Compression stays off: registering it would make every gRPC server in this binary accept it.
		c.grpc, err = grpc.NewClient("passthrough:///"+net.JoinHostPort(base.Hostname(), cmp.Or(base.Port(), port)),
			grpc.WithTransportCredentials(transport), grpc.WithUserAgent(c.userAgent))
	}
	if err == nil {
		c.since = time.Now()
	}
	return err
}

func (c *client) close() {
	if c.grpc != nil {
		_ = c.grpc.Close()
	}
	if c.http != nil {
		c.http.CloseIdleConnections()
	}
	c.grpc, c.http, c.since = nil, nil, time.Time{}
}

func (c *client) invoke(ctx context.Context, headers map[string]string, data proto.Message) ([]byte, *failure) {
	var answer emptypb.Empty
	var reached peer.Peer
	err := c.grpc.Invoke(metadata.NewOutgoingContext(ctx, metadata.New(headers)), c.method, data, &answer,
		grpc.MaxCallRecvMsgSize(maxAnswer), grpc.Peer(&reached))
	if err == nil {
		return answer.ProtoReflect().GetUnknown(), nil
	}
	if failed := c.rejectedCertificate(c.tls.Alert()); failed != nil {
		return nil, failed
	}
	s := status.Convert(err)
	failed := &failure{cause: "the collector returned " + s.Code().String(), unknown: s.Code() == codes.Unimplemented}
	switch s.Code() {
	case codes.DeadlineExceeded:
		failed.cause = errSilent.Error()
	case codes.Unavailable:
		failed.cause += " or closed the connection"
		if reached.Addr == nil { // nothing was sent, so the message can't come from the collector
			failed = unreachable(strings.Trim(strings.TrimPrefix(s.Message(), "connection error: desc = "), `"`))
		}
	case codes.Unauthenticated, codes.PermissionDenied:
		failed.final, failed.remedy = true, c.headersRemedy()
	case codes.Canceled, codes.Aborted, codes.OutOfRange, codes.DataLoss:
	default:
		failed.final = true
	}
	for _, detail := range s.Details() {
		if info, ok := detail.(*errdetails.RetryInfo); ok {
			failed.wait, failed.final = info.GetRetryDelay().AsDuration(), failed.final && s.Code() != codes.ResourceExhausted
		}
	}
	return nil, failed
}

// rejectedCertificate returns a failure if err means that the collector rejected the client certificate, or nil.
func (c *client) rejectedCertificate(err error) *failure {
	certificate := rejection.Certificate("the collector", "tracing.cert_file", c.cfg.CertFile)

	rejected := rejection.In(certificate.ClassifyTLS(err))
	if rejected == nil {
		return nil
	}

	return &failure{cause: rejected.Summary + ": " + rejected.Reason, remedy: rejected.Remedy}
}

// headersRemedy returns the repair for headers that the collector has rejected.
func (c *client) headersRemedy() string {
	if c.cfg.HeadersFile == "" {
		return "put valid credentials in tracing.headers or tracing.headers_file, and restart the agent"
	}

	return "replace the rejected credentials in " + c.cfg.HeadersFile + " (tracing.headers_file)"
}

var errSilent = errors.New("no response within " + exportTimeout.String())

func (c *client) post(ctx context.Context, headers map[string]string, data proto.Message) ([]byte, *failure) {
	var answered atomic.Bool
	req, err := c.newRequest(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotFirstResponseByte: func() { answered.Store(true) }}), headers, data)
	if err != nil {
		return nil, &failure{cause: err.Error(), final: true}
	}
	res, err := c.http.RoundTrip(req) // doesn't follow redirects: the headers are only for this collector
	if failed := c.rejectedCertificate(err); failed != nil {
		return nil, failed
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = errSilent
	} else if err != nil && answered.Load() { // the error would quote the response
		err = errors.New("the response is not valid HTTP/1.1: check the port and tracing.protocol")
	}
	if err != nil {
		return nil, unreachable(err.Error())
	}
	defer func() { _ = res.Body.Close() }()
	answer, _ := io.ReadAll(io.LimitReader(res.Body, maxAnswer)) // the status alone shows whether the export arrived
	switch kind := res.Header.Get("Content-Type"); {
	case res.StatusCode/100 != 2:
	case strings.HasPrefix(kind, "text/html") && len(answer) > 0:
		return nil, &failure{cause: "the response is a web page, so this is not an OTLP port", final: true}
	case strings.HasPrefix(kind, protobuf):
		return answer, nil
	default:
		return nil, nil
	}
	failed := &failure{
		cause: fmt.Sprintf("the collector returned %d %s", res.StatusCode, http.StatusText(res.StatusCode)),
		final: !slices.Contains([]int{429, 502, 503, 504}, res.StatusCode), unknown: res.StatusCode == http.StatusNotFound,
	}
	if res.StatusCode == http.StatusUnauthorized || res.StatusCode == http.StatusForbidden {
		failed.remedy = c.headersRemedy()
	}
	if seconds, err := strconv.ParseUint(res.Header.Get("Retry-After"), 10, 16); err == nil {
		failed.wait = time.Duration(seconds) * time.Second
	} else if date, err := http.ParseTime(res.Header.Get("Retry-After")); err == nil {
		failed.wait = time.Until(date)
	}
	return nil, failed
}

func (c *client) newRequest(ctx context.Context, headers map[string]string, data proto.Message) (*http.Request, error) {
	plain, err := proto.Marshal(data)
	if err != nil {
		return nil, err
	}
	var body bytes.Buffer
	if c.gzip == nil {
		c.gzip = gzip.NewWriter(nil)
	}
	c.gzip.Reset(&body)
	_, _ = c.gzip.Write(plain) // writing to memory cannot fail
	_ = c.gzip.Close()
	base, _ := c.cfg.endpoint()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, base.String()+c.path, &body)
	if err != nil {
		return nil, err
	}
	req.Header = http.Header{"Content-Type": {protobuf}, "Content-Encoding": {"gzip"}, "User-Agent": {c.userAgent}}
	for name, value := range headers {
		req.Header.Set(name, value)
	}
	return req, nil
}
