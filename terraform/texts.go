package terraform

import (
	"maps"
	"reflect"
	"strings"
	"sync"

	"github.com/meshd/meshd/server/client"
)

// texts returns the description of each kind, and of each attribute by its path. Callers must not
// change the map. A test fails for a missing description, so a new field needs a line.
var texts = sync.OnceValue(func() map[string]string {
	all := listedTexts()
	for _, form := range client.Forms() {
		if spec, ok := reflect.TypeAssert[described](reflect.Zero(form.Type)); ok {
			for path, text := range spec.Descriptions() {
				all[strings.TrimSuffix(string(form.Kind)+"."+path, ".")] = text
			}
		}
	}
	return all
})

// described is a spec that documents itself, like catalog.Federation. Its kind needs nothing in this package.
type described interface {
	// Descriptions maps the path of each field to its description, and "" to that of the kind.
	Descriptions() map[string]string
}

// listedTexts has the descriptions of the kinds whose specs have none.
func listedTexts() map[string]string {
	const (
		name        = "The name: 1 to 63 of `a-z`, `0-9` and `-`, without `-` at the beginning or end."
		description = "What it is for, for people."
	)
	all := map[string]string{
		"namespace":      "A group of services. The namespace `default` always exists.",
		"namespace.name": name,

		"node":           "A host, and the services that it may run. The host itself joins with a [join token](../ephemeral-resources/join_token.md).",
		"node.name":      name,
		"node.services":  "The services that the host may run: `web` (in the namespace `default`), `ns/web`, `ns/*` or `*`. By default, none.",
		"node.labels":    "Key-value pairs of your own.",
		"node.addresses": "The IP addresses that belong to the host. Hosts that capture send connections to its instances at these addresses through the mesh. Adding one needs write permission on all services.",

		"service":                "The ports and protocols of a service. Its first instance creates it, too. Use this resource to set them before, or to name an owner.",
		"service.namespace":      "The namespace, by default `default`.",
		"service.name":           name,
		"service.owner":          "Whom to ask about the service.",
		"service.ports":          "The ports of each instance by their names. A service that only calls others has none. The port numbers belong to the instances.",
		"service.ports.protocol": "`auto` (the default), `http`, `http2`, `grpc`, `tcp` or `udp`.",
		"service.ports.default":  "Callers get this port if they name none. If there are several ports, one must be the default.",
		"service.ports.upgrade":  "With the protocol `http`, carries requests over HTTP/2 between the hosts.",
		"service.ports.was":      "The protocol that service files may still name, after the protocol of a running service was corrected.",

		"intention":             "Who may call a service. Everything that no intention allows is denied.",
		"intention.source":      "The calling service: `web` (in the namespace `default`), `ns/web`, `ns/*`, `*` or `label:NAME`, or `spiffe://TD/ns/NS/svc/SVC` of another trust domain.",
		"intention.destination": "The called service: `api`, `ns/api`, `ns/*` or `*`.",
		"intention.action":      "`allow` or `deny`, for all calls. Exactly one of `action` and `rules` must be set.",
		"intention.ports":       "The names of the destination's ports that may be called. By default, all.",
		"intention.reason":      "A text for others, such as a ticket.",
		"intention.expires":     "When the intention stops having an effect, such as `2030-01-31T18:00:00Z`.",
		"intention.rules":       "Decide HTTP requests one by one. The first rule that matches decides, and what none matches is denied.",

		"intention.rules.action":          "`allow` or `deny`.",
		"intention.rules.methods":         "HTTP methods in upper case. By default, all.",
		"intention.rules.path":            "The exact path. Use at most one of the three paths.",
		"intention.rules.path_prefix":     "The beginning of the path. `/v1` also matches `/v10`, but `/v1/` doesn't.",
		"intention.rules.path_regex":      "A regular expression (RE2) for the whole path.",
		"intention.rules.upgrades":        "Protocols to which the request may switch, such as `tcp`. WebSocket needs no entry.",
		"intention.rules.headers":         "Conditions for headers. All must be true.",
		"intention.rules.headers.name":    "The name of the header.",
		"intention.rules.headers.present": "The header must be there.",
		"intention.rules.headers.exact":   "The value.",
		"intention.rules.headers.prefix":  "The beginning of the value.",
		"intention.rules.headers.suffix":  "The end of the value.",
		"intention.rules.headers.regex":   "A regular expression (RE2) for the whole value.",
		"intention.rules.headers.invert":  "Reverses the condition.",

		"policy":                 "A list of permissions for tokens.",
		"policy.name":            name,
		"policy.description":     description,
		"policy.groups":          "Groups of the OIDC provider whose members have the policy.",
		"policy.rules":           "What is allowed. Rules never take a permission away.",
		"policy.rules.kinds":     "Kinds such as `service` or `intention`, or `*` alone for all.",
		"policy.rules.namespace": "A namespace, or `*`. Only for kinds in namespaces: `service`, `instance`, `intention`, `export` and `gateway`.",
		"policy.rules.name":      "`api`, `api-*` (names that begin with `api-`) or `*`. Not for the kinds `operator`, `snapshot` and `audit`.",
		"policy.rules.verbs":     "`read`, `write` (includes `read`) or, for services, `tap`.",

		"role":             "A list of policies.",
		"role.name":        name,
		"role.description": description,
		"role.groups":      "Groups of the OIDC provider whose members have the role.",
		"role.policies":    "The names of the policies.",
	}
	maps.Copy(all, policyTexts(all))
	maps.Copy(all, joinRuleTexts())
	maps.Copy(all, egressTexts())
	maps.Copy(all, peerTexts())
	maps.Copy(all, trafficTexts(all))
	maps.Copy(all, rolloutTexts(all))
	maps.Copy(all, gatewayTexts(all))
	return all
}
