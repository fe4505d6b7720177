package containers

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// labels returns the labels for each of a container's services. Other tools' labels apply only if the mesh's
// labels name no service, in which case the mesh's labels are added to the first service.
func (c *container) labels(cfg Config) []source.Labels {
	own := source.LabelsOf(c.Config.Labels)
	if own.Off("enable") || c.Config.Labels[nomadAllocation] != "" { // its Nomad job defines its services
		return nil
	}
	var all []source.Labels
	if own["service"] == "" && cfg.Registrator {
		all = c.registrator()
	}
	if own["service"] == "" && cfg.Traefik && all == nil {
		all = c.traefik()
	}
	if all != nil {
		maps.Copy(all[0], own)
	} else if own.Wanted() {
		all = append(all, own)
	}
	return all
}

// exposed returns the TCP ports that the image exposes or the container publishes, in ascending order.
func (c *container) exposed() (ports []string) {
	for port := range c.Config.ExposedPorts {
		if number, tcp := strings.CutSuffix(port, "/tcp"); tcp {
			ports = append(ports, number)
		}
	}
	return sortPorts(ports)
}

func sortPorts(ports []string) []string {
	slices.SortFunc(ports, func(a, b string) int { return cmp.Or(len(a)-len(b), strings.Compare(a, b)) })
	return slices.Compact(ports)
}

// registrator translates SERVICE_X and SERVICE_PORT_X. Unlike Registrator, it skips ports that have no service
// name, and reads metadata only from labels, because the environment may contain a SERVICE_PASSWORD.
func (c *container) registrator() (all []source.Labels) {
	names := map[string]string{
		"NAME": "service", "TAGS": "tags", "IGNORE": "ignore", "CHECK_HTTP": "check.http", "CHECK_HTTPS": "check.https",
		"CHECK_TCP": "check.tcp", "CHECK_INTERVAL": "check.interval", "CHECK_TIMEOUT": "check.timeout",
	}
	ports, byPort := c.exposed(), map[string]source.Labels{}
	read := func(key, value string, label bool) {
		key, ours := strings.CutPrefix(key, registratorPrefix)
		port, rest, _ := strings.Cut(key, "_")
		if strings.Trim(port, "0123456789") != "" {
			port, rest = "", key
		}
		name := names[rest]
		if name == "" && label && rest != "ID" && !strings.HasPrefix(rest, "CHECK_") {
			name = "meta." + strings.ToLower(rest)
		}
		if !ours || name == "" || value == "" {
			return
		}
		if byPort[port] == nil {
			byPort[port] = source.Labels{}
		}
		if byPort[port][name] = value; port != "" && name == "service" {
			ports = sortPorts(append(ports, port))
		}
	}
	for _, pair := range c.Config.Env {
		key, value, _ := strings.Cut(pair, "=")
		read(key, value, false)
	}
	for key, value := range c.Config.Labels {
		read(key, value, true)
	}
	for _, port := range ports {
		l := source.Labels{"port": port}
		if maps.Copy(l, byPort[""]); len(ports) > 1 && l["service"] != "" {
			l["service"] += "-" + port
		}
		if maps.Copy(l, byPort[port]); l["service"] != "" && l["ignore"] == "" {
			l["service"] = serviceName(l["service"])
			fitInterval(l)
			all = append(all, l)
		}
	}
	return all
}

// traefik translates the service labels of Traefik 2 and 3. Router labels are ignored.
func (c *container) traefik() (all []source.Labels) {
	names := map[string]string{
		"server.port": "port", "server.scheme": "protocol", "healthcheck.path": "check.http", "healthcheck.port": "check.port",
		"healthcheck.interval": "check.interval", "healthcheck.timeout": "check.timeout", "healthcheck.scheme": "check.scheme",
	}
	enable, services := "", map[string]source.Labels{}
	for key, value := range c.Config.Labels {
		if key = strings.ToLower(key); key == "traefik.enable" {
			enable = strings.ToLower(value)
		}
		f := strings.SplitN(key, ".", 6) // traefik.http.services.NAME.loadbalancer.REST
		if len(f) < 6 || f[0] != "traefik" || f[1] != "http" && f[1] != "tcp" || f[2] != "services" || names[f[5]] == "" {
			continue
		}
		if services[f[3]] == nil {
			services[f[3]] = source.Labels{"protocol": f[1]}
		}
		services[f[3]][names[f[5]]] = value
	}
	on, _ := strconv.ParseBool(enable)
	if !on && enable != "" { // Traefik also skips a container whose enable label it can't parse
		return nil
	}
	if on && len(services) == 0 {
		services[c.defaultName()] = source.Labels{"protocol": "http"}
	}
	for _, name := range slices.Sorted(maps.Keys(services)) {
		l := services[name]
		l["service"], l["port"] = serviceName(name), cmp.Or(append([]string{l["port"]}, c.exposed()...)...)
		traefikCheck(l)
		switch l["protocol"] {
		case "h2c":
			l["protocol"] = "http2"
		case "https": // the mesh passes the application's own TLS through unchanged
			l["protocol"] = "tcp"
		}
		all = append(all, l)
	}
	return all
}

// traefikCheck normalizes forms that Traefik allows: a path without a leading slash, a separate scheme
// for the check, and seconds without a unit.
func traefikCheck(l source.Labels) {
	path, kind := l["check.http"], "check.http"
	if cmp.Or(l["check.scheme"], l["protocol"]) == "https" {
		kind = "check.https"
	}
	delete(l, "check.scheme")
	if delete(l, "check.http"); path != "" {
		l[kind] = "/" + strings.TrimPrefix(path, "/")
	}
	for _, key := range []string{"check.interval", "check.timeout"} {
		if _, err := strconv.Atoi(l[key]); err == nil {
			l[key] += "s"
		}
	}
	fitInterval(l)
}

// fitInterval raises a check interval that was chosen for another tool to the mesh's minimum.
func fitInterval(l source.Labels) {
	if d, err := catalog.ParseDuration(l["check.interval"]); err == nil && catalog.Duration(d) < catalog.MinCheckInterval {
		l["check.interval"] = catalog.MinCheckInterval.String()
	}
}
