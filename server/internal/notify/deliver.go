package notify

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

const (
	deliveryTimeout = 10 * time.Second
	// All alerts are resent to an Alertmanager after repeatAfter. They expire there after lapseAfter, which is long enough for an election.
	repeatAfter, lapseAfter = time.Minute, 5 * time.Minute
	// maxLines limits the length of chat messages.
	maxLines = 20
	// maxSymptomLines limits the symptoms of one cause in a chat message.
	maxSymptomLines = 5
	// maxRetryAfter limits how long a receiver can pause its notifications.
	maxRetryAfter = 15 * time.Minute
)

// A target is a Receiver and its position in the configuration.
type target struct {
	Receiver
	name         string
	alertmanager bool
	dialer       system.Dialer // may be nil
}

// key identifies the target in the store, regardless of its position in the list.
func (t target) key() string {
	return fmt.Sprintf("%.8x", sha256.Sum256(fmt.Appendln(nil, t.URL, t.URLFile, t.Severity, t.alertmanager)))
}

func (t target) wants(code, severity string) bool {
	return !slices.Contains(t.Ignore, code) && (t.Severity != client.FactFail || severity == client.FactFail)
}

// An endpoint is a target with the contents of its files.
type endpoint struct {
	url, token string
	roots      *x509.CertPool
}

func (t target) open() (e endpoint, err error) {
	read := func(path, otherwise string) string {
		if path == "" {
			return otherwise
		}
		secret, failed := pemfile.Secret(path)
		err = errors.Join(err, failed)
		return secret
	}
	e.url, e.token = read(t.URLFile, t.URL), read(t.TokenFile, "")
	if err != nil {
		return e, err
	}
	if err := checkURL(e.url); err != nil {
		return e, fmt.Errorf("the content of %s %w", t.URLFile, err)
	}
	if e.roots, err = pemfile.Pool(t.CAFile); err != nil {
		return e, fmt.Errorf("ca_file: %w", err)
	}
	if path := "/api/v2/alerts"; t.alertmanager {
		e.url = strings.TrimSuffix(strings.TrimSuffix(e.url, "/"), path) + path
	}
	return e, nil
}

// deliver sends a notice. Its errors omit the URL.
func (t target) deliver(ctx context.Context, n client.Notice) error {
	e, err := t.open()
	if err != nil {
		return err
	}
	n.Text = textOf(n)
	var content any = n
	if t.alertmanager {
		content = forAlertmanager(n, time.Now())
	}
	body, err := json.Marshal(content)
	if err != nil {
		return fmt.Errorf("encode the notification: %w", err)
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, e.url, bytes.NewReader(body))
	if err != nil {
		return errURL
	}
	req.Header.Set("Content-Type", "application/json")
	if e.token != "" {
		req.Header.Set("Authorization", "Bearer "+e.token)
	}
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: e.roots, MinVersion: tls.VersionTLS12}}
	if t.dialer != nil {
		transport.Proxy, transport.DialContext = nil, t.dialer.DialContext
	}
	sender := http.Client{
		Timeout:       deliveryTimeout,
		Transport:     transport,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }, // a redirect would become a GET and appear to succeed
	}
	resp, err := sender.Do(req)
	if failed, ok := errors.AsType[*url.Error](err); ok {
		return failed.Err
	}
	if _ = resp.Body.Close(); resp.StatusCode/100 != 2 {
		err = fmt.Errorf("%s responded with %s", req.URL.Host, resp.Status)
		err = t.classify(err, resp.StatusCode)
		if wait := retryAfter(resp.Header, time.Now()); wait > 0 {
			return &retryLaterError{fmt.Errorf("%w, and asked to wait %s", err, wait), time.Now().Add(wait)}
		}
	}
	return err
}

// classify marks a failed delivery as a rejection, if it is one.
func (t target) classify(err error, status int) error {
	held := rejection.Credential{Verifier: "the receiver", Noun: "token", Setting: "token_file", File: t.TokenFile}
	if t.TokenFile != "" {
		return held.ClassifyStatus(err, status)
	}

	if t.URLFile == "" {
		held.Noun, held.Setting = "URL or token", "url_file or token_file"

		return held.ClassifyStatus(err, status)
	}

	// A chat webhook's URL is its secret, and no longer exists once it is revoked.
	held.Noun, held.Setting, held.File = "URL", "url_file", t.URLFile
	if status == http.StatusNotFound || status == http.StatusGone {
		return held.Rejected(err, fmt.Sprintf("%d %s", status, http.StatusText(status)))
	}

	return held.ClassifyStatus(err, status)
}

// A retryLaterError is a failed delivery that must not be retried before a certain time.
type retryLaterError struct {
	error
	at time.Time
}

// retryAfter returns the delay that a response asks for in seconds or as a date (RFC 9110, section 10.2.3), up to maxRetryAfter.
func retryAfter(h http.Header, now time.Time) time.Duration {
	value := h.Get("Retry-After")
	if seconds, err := strconv.ParseUint(value, 10, 32); err == nil || errors.Is(err, strconv.ErrRange) {
		return min(time.Duration(seconds)*time.Second, maxRetryAfter)
	}
	date, err := http.ParseTime(value)
	if err != nil {
		return 0
	}
	if sent, err := http.ParseTime(h.Get("Date")); err == nil { // the receiver's clock may differ
		now = sent
	}
	return min(max(date.Sub(now).Round(time.Second), 0), maxRetryAfter)
}

// textOf formats a notice as text. It escapes markup, because Slack and similar tools would treat "<!channel>" in check output as a command.
func textOf(n client.Notice) string {
	var lines []string
	spare := maxLines - len(n.Firing) - len(n.Resolved) - len(n.Events)
	for _, a := range n.Firing {
		line := strings.ToUpper(a.Severity) + " " + diagnosis.Line(a)
		if !strings.Contains(line, a.Command) {
			line += ": " + a.Command
		}
		lines = append(lines, line)
		// Links and symptoms get only the lines that no other cause needs.
		if a.URL != "" && spare > 0 {
			lines, spare = append(lines, a.URL), spare-1
		}
		if a.Symptoms == nil {
			continue
		}
		symptoms := *a.Symptoms
		n := min(len(symptoms), maxSymptomLines, max(spare-1, 0))
		for _, symptom := range symptoms[:n] {
			lines = append(lines, "↳ "+diagnosis.SymptomLine(symptom))
		}
		if spare -= n; n > 0 && n < len(symptoms) {
			lines, spare = append(lines, fmt.Sprintf("↳ and %d more symptoms", len(symptoms)-n)), spare-1
		}
	}
	for _, a := range n.Resolved {
		if a.EndReason == "" {
			lines = append(lines, "RESOLVED "+a.Summary)
		} else {
			lines = append(lines, "ENDED "+a.Summary+" ("+diagnosis.EndText(a.EndReason)+")")
		}
	}
	for _, e := range n.Events {
		if e.By == "" {
			lines = append(lines, e.Summary)
		} else {
			lines = append(lines, e.Summary+" by "+e.By)
		}
	}
	if len(lines) > maxLines {
		lines = append(lines[:maxLines], fmt.Sprintf("and %d more: meshctl alerts", len(lines)-maxLines))
	}
	for i, line := range lines {
		lines[i] = terminal.Line(line)
	}
	return strings.NewReplacer("&", "&amp;", "<", "&lt;", ">", "&gt;").Replace(n.TrustDomain + "\n" + strings.Join(lines, "\n"))
}

// postableAlert is an alert in Alertmanager's API v2, identified by its labels.
type postableAlert struct {
	Labels      map[string]string `json:"labels"`
	Annotations map[string]string `json:"annotations"`
	StartsAt    time.Time         `json:"startsAt"`
	EndsAt      time.Time         `json:"endsAt"`
	// GeneratorURL is the link that Alertmanager and its templates show as the alert's source.
	GeneratorURL string `json:"generatorURL,omitempty"`
}

func forAlertmanager(n client.Notice, now time.Time) (all []postableAlert) {
	for i, a := range slices.Concat(n.Firing, n.Resolved) {
		p := postableAlert{
			Labels: map[string]string{
				"alertname": "mesh_" + a.Code, "severity": "warning", "trust_domain": n.TrustDomain, "id": a.ID,
				"service": a.Service, "source": a.Source, "node": a.Node, "server": a.Server,
			},
			Annotations: map[string]string{"summary": a.Summary, "description": diagnosis.Line(a), "command": a.Command},
			StartsAt:    slices.MinFunc([]time.Time{a.Since, now}, time.Time.Compare), EndsAt: now, // a host's clock may be ahead
		}
		p.GeneratorURL = a.URL
		if a.EndReason != "" {
			p.Annotations["end_reason"] = a.EndReason
		}
		if ack := a.Acknowledged; ack != nil {
			p.Annotations["acknowledged"] = diagnosis.MarkLine(ack.By, ack.Until.Format(time.RFC3339), ack.Comment)
		}
		if silence := a.Silenced; silence != nil {
			p.Annotations["silenced"] = diagnosis.MarkLine(silence.By, silence.Until.Format(time.RFC3339), silence.Comment)
		}
		maps.DeleteFunc(p.Labels, func(_, value string) bool { return value == "" })
		if a.CausedBy != "" { // not labels, which would make it a new alert when its cause is found
			p.Annotations["caused_by"], p.Annotations["path"] = a.CausedBy, a.Path
		}
		if a.Severity == client.FactFail {
			p.Labels["severity"] = "critical"
		}
		if i < len(n.Firing) {
			p.EndsAt = now.Add(lapseAfter)
		}
		all = append(all, p)
	}
	return all
}
