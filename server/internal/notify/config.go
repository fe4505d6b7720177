package notify

import (
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/client"
)

// Config is the alerts block of server.hcl.
type Config struct {
	// For is how long an alert must be active before it is sent, and inactive before it is resolved (default 30 s).
	For           *catalog.Duration `json:"for,omitempty"`
	Webhooks      []Receiver        `json:"webhooks,omitempty"`
	Alertmanagers []Receiver        `json:"alertmanagers,omitempty"`
	// ExternalURL is the address at which browsers reach the servers, for links in notifications. By default, each server links to itself.
	ExternalURL string `json:"external_url,omitempty"`
	// Dialer, if set, connects to the receivers instead of TCP.
	Dialer system.Dialer `json:"-"`
}

// A Receiver is a destination for alerts. Its files are reread for each delivery.
type Receiver struct {
	// URLFile is for secret URLs, such as chat webhooks.
	URL     string `json:"url,omitempty"`
	URLFile string `json:"url_file,omitempty"`
	// TokenFile holds a bearer token. CAFile holds the roots to trust instead of the system roots.
	TokenFile string `json:"token_file,omitempty"`
	CAFile    string `json:"ca_file,omitempty"`
	// Severity is the minimum severity to send: "warn" (the default) or "fail".
	Severity string `json:"severity,omitempty" keyword:"lower"`
	// Ignore lists alert codes and event kinds that are not sent.
	Ignore []string `json:"ignore,omitempty"`
}

// HoldTime returns For, or its default.
func (c Config) HoldTime() time.Duration {
	if c.For == nil {
		return 30 * time.Second
	}
	return c.For.Std()
}

// Validate reports every problem as catalog.FieldErrors. It does no I/O.
func (c Config) Validate() error {
	var p catalog.Problems
	if d := c.HoldTime(); d < 0 || d > time.Hour {
		p.Add("for", "%s is out of range: must be between 0s and 1h", d)
	}
	if c.ExternalURL != "" {
		p.Under("external_url", checkExternalURL(c.ExternalURL))
	}
	for _, t := range c.targets() {
		if (t.URL == "") == (t.URLFile == "") {
			p.Add(t.name, "specify exactly one of url and url_file")
		} else if t.URL != "" {
			p.Under(t.name+".url", checkURL(t.URL))
		}
		for _, file := range [][2]string{{"url_file", t.URLFile}, {"token_file", t.TokenFile}, {"ca_file", t.CAFile}} {
			if file[1] != "" && !filepath.IsAbs(file[1]) {
				p.Add(t.name+"."+file[0], "must be an absolute path")
			}
		}
		if !slices.Contains([]string{"", client.FactWarn, client.FactFail}, t.Severity) {
			p.Add(t.name+".severity", "unknown severity %q: must be %s or %s", t.Severity, client.FactWarn, client.FactFail)
		}
	}
	return p.Err()
}

// CheckFiles reads the files of all receivers.
func (c Config) CheckFiles() (err error) {
	for _, t := range c.targets() {
		if _, failed := t.open(); failed != nil {
			err = errors.Join(err, fmt.Errorf("alerts.%s: %w", t.name, failed))
		}
	}
	return err
}

var errURL = errors.New("must be a URL that starts with https:// or http://")

// checkURL validates a URL without quoting it in the error, because it may be a secret.
func checkURL(text string) error {
	if u, err := url.Parse(text); err != nil || u.Host == "" || u.Scheme != "https" && u.Scheme != "http" {
		return errURL
	}
	return nil
}

// checkExternalURL validates a URL that links are built on. Every receiver sees it, so it must not contain a password.
func checkExternalURL(text string) error {
	if err := checkURL(text); err != nil {
		return err
	}
	if strings.ContainsAny(text, "@?# ") {
		return errors.New("must not contain credentials, a query, a fragment or spaces")
	}
	return nil
}

func (c Config) targets() (all []target) {
	for i, r := range c.Webhooks {
		all = append(all, target{r, fmt.Sprintf("webhooks[%d]", i), false, c.Dialer})
	}
	for i, r := range c.Alertmanagers {
		all = append(all, target{r, fmt.Sprintf("alertmanagers[%d]", i), true, c.Dialer})
	}
	return all
}
