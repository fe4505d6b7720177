package resource

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/doctor"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/client"
)

// A view defines the table columns for one kind of resource.
type view struct {
	columns []string
	wide    int // as in cli.Table
	row     func(*cli.App, client.Item) ([]string, error)
}

// views contains the kinds that don't use defaultView.
var views = map[client.Kind]view{
	client.KindPeer:       {[]string{"NAME", "TRUST DOMAIN", "STATE", "SINCE", "ROUND TRIP", "IMPORTED", "EXPORTED", "GATEWAYS", "PROBLEM", "DIRECT", "DATACENTER", "LISTED RANGES"}, 9, rowOf(peerRow)},
	client.KindFederation: {[]string{"TRUST DOMAIN", "PROFILE", "ROOTS", "JWT KEYS", "UPDATED", "ERROR", "URL"}, 6, rowOf(federationRow)},

	client.KindNamespace: {[]string{"NAME", "OBSERVED UNTIL", "REASON"}, 1, rowOf(namespaceRow)},
	client.KindNode:      {[]string{"NAME", "STATE", "SINCE", "INSTANCES", "ADDRESS", "MAY RUN", "VERSION", "OLD PROXIES"}, 6, rowOf(nodeRow)},
	client.KindService:   {[]string{"NAME", "PORTS", "HEALTHY", "INSTANCES", "STALE"}, 0, rowOf(serviceRow)},
	client.KindInstance:  {[]string{"SERVICE", "NODE", "ID", "HEALTH", "ADDRESS", "WEIGHT", "ZONE", "PORTS", "EXTERNAL", "TAGS", "CHECKS", "VERSION", "META"}, 5, rowOf(instanceRow)},
	client.KindIntention: {[]string{"SOURCE", "DESTINATION", "DECISION", "EXPIRES", "REASON", "REVISION"}, 5, rowOf(intentionRow)},
	client.KindSet:       {[]string{"NAME", "RESOURCES", "UPDATED", "BY", "MEMBERS"}, 4, rowOf(setRow)},
	client.KindPolicy:    {[]string{"NAME", "RULES", "DESCRIPTION", "GROUPS"}, 3, rowOf(policyRow)},
	client.KindRole:      {[]string{"NAME", "POLICIES", "DESCRIPTION", "GROUPS"}, 3, rowOf(roleRow)},
	client.KindJoinRule:  {[]string{"NAME", "NODE", "MAY RUN"}, 0, rowOf(joinRuleRow)},
	client.KindRoute:     {[]string{"NAME", "RULES", "FAULT ENDS", "OVERRIDE FROM", "REVISION"}, 3, rowOf(routeRow)},
	client.KindRollout:   {[]string{"NAME", "TO", "STATE", "PERCENT", "STEP", "SINCE", "REASON", "FROM"}, 7, rowOf(rolloutRow)},
	client.KindGateway:   {[]string{"NAME", "LISTENERS", "HOSTS", "SERVICES", "NODES", "REVISION"}, 5, rowOf(gatewayRow)},

	client.KindLabel:         {[]string{"NAME", "SERVICES", "DESCRIPTION"}, 0, rowOf(labelRow)},
	client.KindEgress:        {[]string{"NAME", "SERVICE", "PORTS", "GATEWAYS", "ADDRESSES"}, 0, rowOf(egressRow)},
	client.KindJWTProvider:   {[]string{"NAME", "ISSUER", "KEYS", "STATE", "URL", "KEY IDS"}, 4, rowOf(providerRow)},
	client.KindServicePolicy: {[]string{"NAME", "SUBSETS", "DEFAULT", "TIMEOUT", "RETRY ON", "BALANCE", "PORTS", "REVISION"}, 7, rowOf(servicePolicyRow)},
}

// rowOf adapts a row function that takes a decoded spec and status.
func rowOf[Spec, Status any](row func(*cli.App, client.Item, Spec, Status) []string) func(*cli.App, client.Item) ([]string, error) {
	return func(a *cli.App, i client.Item) ([]string, error) {
		var spec Spec
		var status Status
		if err := cli.Decode(i, &spec, &status); err != nil {
			return nil, fmt.Errorf("cannot decode %s %s with this version of meshctl: %w", i.Kind, i.Name, err)
		}
		return row(a, i, spec, status), nil
	}
}

// noStatus is the status of a kind that has none.
type noStatus struct{}

func namespaceRow(a *cli.App, i client.Item, spec catalog.Namespace, _ noStatus) []string {
	if o := spec.Observe; o != nil {
		return []string{i.Name, a.Expiry(&o.Until, time.Now().After(o.Until)), o.Reason}
	}
	return []string{i.Name, "", ""}
}

func labelRow(_ *cli.App, i client.Item, spec intentions.Label, _ noStatus) []string {
	return []string{i.Name, strings.Join(spec.Services, ","), spec.Description}
}

func providerRow(a *cli.App, i client.Item, spec intentions.JWTProvider, st client.JWTProviderStatus) []string {
	state := "ok"
	switch {
	case st.Error != "":
		state = "failing since " + a.Ago(st.Failing) + ": " + st.Error
	case len(st.Keys) == 0:
		state = "not fetched yet"
	case len(st.Withdrawn) > 0:
		state = fmt.Sprintf("ok, %d in key_grace", len(st.Withdrawn))
	}
	return []string{i.Name, spec.Issuer, strconv.Itoa(len(st.Keys)), state, spec.JWKSURL, strings.Join(st.Keys, ",")}
}

func nodeRow(a *cli.App, i client.Item, spec catalog.Node, st client.NodeStatus) []string {
	if st.State == "left" && !st.ShutDown.IsZero() {
		st.State, st.Since = "shut down", st.ShutDown
	}
	if st.Drain {
		st.State += ", drained"
	}
	return []string{
		i.Name, st.State, a.Age(st.Since), strconv.Itoa(st.Instances), st.Address, strings.Join(spec.Services, ","), st.Version,
		doctor.SummarizeOldProxies(st.OldProxies),
	}
}

func serviceRow(a *cli.App, i client.Item, spec catalog.Service, st client.ServiceStatus) []string {
	var ports []string
	for _, p := range spec.WithDefaults().Ports {
		ports = append(ports, p.Name+":"+string(p.Protocol))
	}
	if a.Human() {
		ports = markChanging(ports, st.Differences)
	}
	if st.Egress {
		ports = []string{"egress"}
	}
	return []string{i.Name, strings.Join(ports, ","), strconv.Itoa(st.Healthy), strconv.Itoa(st.Instances), strconv.Itoa(st.Stale)}
}

func instanceRow(a *cli.App, i client.Item, spec catalog.Instance, st client.InstanceStatus) []string {
	health := string(st.Health)
	switch state := availability.StateOf(st); {
	case spec.Tenancy.Excluded:
		health += ", excluded (name conflict)"
	case state == availability.Draining:
		health += ", draining"
	case state == availability.Fallback, state == availability.Unreachable:
		health += ", stale"
	case state == availability.Down && a.Human():
		health += ", not serving"
	case state == availability.Down:
		health += ", serves nobody" // scripts parse this value in CSV
	}
	health += ejectedText(st.Ejected)
	var checks, ports, meta []string
	for _, key := range slices.Sorted(maps.Keys(spec.Meta)) {
		meta = append(meta, key+"="+spec.Meta[key])
	}
	for _, c := range st.Checks {
		text := c.Name + ":" + string(c.Health)
		if c.Health != catalog.HealthPassing && c.Output != "" {
			text += " (" + excerpt(a, c.Output) + ")"
		}
		checks = append(checks, text)
	}
	for _, p := range spec.Ports {
		ports = append(ports, fmt.Sprintf("%s:%d", p.Name, p.Port))
	}
	address := spec.MeshAddress
	if spec.External != "" && a.Format != "csv" && a.Format != "wide" {
		address += " → " + spec.External
	}
	return []string{
		serviceOf(i.Ref).Short(), spec.Node, spec.ID, health, address, strconv.Itoa(max(1, spec.Weight)), spec.Zone, strings.Join(ports, ","), spec.External,
		strings.Join(spec.Tags, ","), strings.Join(checks, "; "), spec.Meta["version"], strings.Join(meta, ","),
	}
}

// serviceOf returns the service that an instance belongs to.
func serviceOf(instance client.Ref) catalog.Name {
	return catalog.Name{Namespace: instance.Parts[0], Name: instance.Parts[1]}
}

// maxExcerpt is the maximum number of characters in an excerpt.
const maxExcerpt = 200

// excerpt shortens text, such as a health check's output, to one line for a table. For CSV, it returns the full text.
func excerpt(a *cli.App, output string) string {
	if a.Format == "csv" {
		return strings.TrimSpace(output)
	}
	line := []rune(strings.Join(strings.Fields(output), " "))
	if len(line) > maxExcerpt {
		line = append(line[:maxExcerpt], '…')
	}
	return string(line)
}

func intentionRow(a *cli.App, i client.Item, spec intentions.Intention, _ noStatus) []string {
	// Show the phase that applies now, and the ones that follow it.
	now := time.Now()
	spec.Temporary = slices.DeleteFunc(spec.Temporary, func(t intentions.Temporary) bool { return !now.Before(t.Expires) })
	current := spec.At(now)

	decision := current.Summary()
	if len(spec.Temporary) > 0 {
		spec.Temporary = spec.Temporary[1:]
		decision += "; then " + spec.Summary()
	}

	return []string{spec.Source, spec.Destination, decision, a.Expiry(current.Expires, current.Expired(now)), current.Reason, strconv.FormatUint(i.Revision, 10)}
}

// setSpec is the record that the servers store for a set.
type setSpec struct {
	Updated time.Time `json:"updated"`
	By      string    `json:"by"`
}

func setRow(a *cli.App, i client.Item, spec setSpec, st client.SetStatus) []string {
	var members []string
	for _, m := range st.Members {
		members = append(members, string(m.Kind)+"/"+strings.Join(m.Parts, "/"))
	}
	return []string{i.Name, strconv.Itoa(len(members)), a.Ago(spec.Updated), spec.By, strings.Join(members, ",")}
}

func policyRow(_ *cli.App, i client.Item, spec catalog.Policy, _ noStatus) []string {
	var rules []string
	for _, r := range spec.Rules {
		rules = append(rules, RuleText(r))
	}
	return []string{i.Name, strings.Join(rules, "; "), spec.Description, strings.Join(spec.Groups, ",")}
}

// RuleText formats a rule on one line, such as "read,write service,intention shop/api-*".
func RuleText(r catalog.PolicyRule) string {
	text := strings.Join(r.Verbs, ",") + " " + strings.Join(r.Kinds, ",")
	switch {
	case r.Namespace != "":
		return text + " " + r.Namespace + "/" + r.Name
	case r.Name != "":
		return text + " " + r.Name
	default:
		return text
	}
}

func roleRow(_ *cli.App, i client.Item, spec catalog.Role, _ noStatus) []string {
	return []string{i.Name, strings.Join(spec.Policies, ","), spec.Description, strings.Join(spec.Groups, ",")}
}

func joinRuleRow(_ *cli.App, i client.Item, spec catalog.JoinRule, _ noStatus) []string {
	if spec.Login != nil {
		return []string{i.Name, "(login)", ""}
	}
	return []string{i.Name, spec.Node, strings.Join(spec.Services, ",")}
}

func egressRow(_ *cli.App, i client.Item, spec catalog.Egress, _ struct{}) []string {
	var ports []string
	for _, port := range spec.WithDefaults().Ports {
		ports = append(ports, strconv.Itoa(int(port)))
	}
	return []string{i.Name, spec.Ref().Short(), strings.Join(ports, ","), strings.Join(spec.Gateways, ","), strings.Join(spec.Addresses, ",")}
}

func federationRow(a *cli.App, i client.Item, spec catalog.Federation, st catalog.FederationStatus) []string {
	return []string{i.Name, spec.Profile, strconv.Itoa(st.Roots), strconv.Itoa(st.JWTKeys), a.Age(st.Updated), st.Error, spec.URL}
}

// maxProblems is the maximum number of problems printed after a table.
const maxProblems = 10

// noteProblems prints the problems that hosts have reported, after a table of nodes or services.
func noteProblems(a *cli.App, kind client.Kind, items []client.Item) {
	if !a.Human() || kind != client.KindNode && kind != client.KindService {
		return // structured output already includes problems, and other kinds have none
	}
	var lines []string
	for _, i := range items {
		var st struct {
			Problems []client.HostProblem `json:"problems"`
		}
		if cli.Decode(i, &noStatus{}, &st) != nil {
			continue
		}
		for _, p := range st.Problems {
			if p.Severity == catalog.SeverityWarning {
				continue
			}
			on := ""
			if p.On != "" {
				on = " on node " + p.On
			}
			lines = append(lines, fmt.Sprintf("%s %s: broken%s: %s", kind, i.Name, on, p.Text))
		}
	}
	for _, line := range lines[:min(len(lines), maxProblems)] {
		a.Note("%s", line)
	}
	if more := len(lines) - maxProblems; more > 0 {
		a.Note("and %d more → meshctl check --all", more)
	}
}
