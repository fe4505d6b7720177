package consulimport

import (
	"maps"
	"slices"
	"strings"
	"sync"
)

// A review is the decision about a group of settings that the importer doesn't convert.
type review struct {
	// settings are canonical paths, as in a location, separated by spaces. A path covers everything below it. With
	// "=VALUE", it covers only that value.
	settings string
	// text says why the settings can't change an outcome or, if there is a remedy, what they change.
	text, remedy string
	// unsafe is as consul.Difference.Unsafe.
	unsafe bool
}

func (r review) isHarmless() bool { return r.remedy == "" }

// harmlessSettings is the reviewed list. Any other setting that isn't converted prevents a match.
func harmlessSettings() []review {
	return []review{
		{text: "describes the entry to people and tools, and no proxy reads it", settings: `
			service-defaults.meta proxy-defaults.meta service-router.meta service-splitter.meta service-resolver.meta
			service-intentions.meta service-intentions.sources.meta service-intentions.sources.legacymeta
			terminating-gateway.meta exported-services.meta mesh.meta intention.meta`},
		{text: "only identifies the record in Consul", settings: `
			service.contenthash service.datacenter sidecar.contenthash sidecar.datacenter sidecar.id
			upstreamconfig.name upstreamconfig.namespace mesh.name mesh.namespace`},
		{text: "has Consul's default value, which is how the mesh works", settings: `
			service.partition=default sidecar.partition=default check.partition=default
			sidecar.namespace=default check.namespace=default upstreamconfig.partition=default
			service-router.routes.destination.partition=default service-splitter.splits.partition=default
			service-defaults.mode=direct proxy-defaults.mode=direct sidecar.proxy.mode=direct
			service-defaults.mutualtlsmode=strict proxy-defaults.mutualtlsmode=strict
			service-resolver.loadbalancer.leastrequestconfig.choicecount=2
			proxy-defaults.failoverpolicy.mode=sequential service-resolver.failover.*.policy.mode=sequential
			agent.domain=consul agent.domain=consul. agent.partition=default agent.enablecentralserviceconfig=true`},
		{text: "applies only between datacenters, where the peering replaces it", settings: `
			meshgateway.mode mesh.peering.peerthroughmeshgateways
			agent.translatewanaddrs agent.advertiseaddrwan agent.advertiseaddrwanipv4 agent.advertiseaddrwanipv6`},
		{text: "affects only Envoy's logs, metrics, traces or admin endpoints", settings: `
			accesslogs.enabled accesslogs.disablelistenerlogs accesslogs.type accesslogs.path accesslogs.jsonformat
			accesslogs.textformat config.envoyprometheusbindaddr config.envoystatsbindaddr
			config.envoystatsdurl config.envoydogstatsdurl config.envoystatstags config.envoystatsflushinterval
			config.envoystatsconfigjson config.envoyextrastatssinksjson config.envoytracingjson
			config.envoylistenertracingjson config.envoyreadybindaddr config.envoytelemetrycollectorbindsocketdir
			config.envoyhcpmetricsbindsocketdir`},
		{text: "adds Envoy clusters that get calls only through another escape hatch", settings: `
			config.envoyextrastaticclustersjson`},
		{text: "spreads connections over Envoy's threads, not over instances", settings: `
			service-defaults.balanceinboundconnections config.balanceinboundconnections
			upstreamconfig.balanceoutboundconnections`},
		{text: "sets how precisely Envoy's ring approximates the weights, which the mesh follows", settings: `
			service-resolver.loadbalancer.ringhashconfig.minimumringsize
			service-resolver.loadbalancer.ringhashconfig.maximumringsize`},
		{text: "makes the caller's proxy parse HTTP, which in the mesh follows the destination's protocol", settings: `
			upstreamconfig.protocol=http upstreamconfig.protocol=http2 upstreamconfig.protocol=grpc`},
		{text: "configures the connections between sidecars, which the hosts' proxies replace", settings: `
			config.bindaddress config.bindport config.handshaketimeoutms mesh.validateclusters
			meshtls.tlsminversion meshtls.tlsmaxversion meshtls.ciphersuites sidecar.taggedaddresses`},
		{
			text:     "belongs to the sidecar's own catalog entry, which goes away; subsets are compared with it",
			settings: `sidecar.name sidecar.kind sidecar.tags sidecar.meta`,
		},
		{text: "has no effect without another setting, which is reported itself", settings: `
			mesh.allowenablingpermissivemutualtls transparentproxy.outboundlistenerport
			transparentproxy.dialeddirectly check.shell agent.dnsconfig.recursorstrategy
			agent.dnsconfig.recursortimeout locality.region locality.zone`},
		{text: "Consul ignores it for this type of check", settings: `
			check.interval check.timeout check.method check.body check.header check.disableredirects
			check.tlsservername check.tlsskipverify check.tcpusetls check.grpcusetls check.h2pingusetls
			check.successbeforepassing check.failuresbeforewarning check.failuresbeforecritical`},
		{text: "affects a check's output, not its status", settings: `
			check.outputmaxsize agent.checkoutputmaxsize agent.checkupdateinterval agent.discardcheckoutput`},
		{text: "controls access to Consul's own API, not calls between services", settings: `
			acl control-plane-request-limit rate-limit service.token sidecar.token check.token
			agent.acl agent.aclagentmastertoken agent.aclagenttoken agent.acldatacenter agent.acldownpolicy
			agent.aclenablekeylistpolicy agent.aclenforceversion8 agent.aclmastertoken agent.aclreplicationtoken
			agent.aclttl agent.acltoken agent.enableaclreplication agent.httpconfig agent.limits
			agent.disablehttpunprintablecharfilter agent.disableremoteexec agent.enablescriptchecks
			agent.enablelocalscriptchecks agent.unixsockets agent.defaultquerytime agent.maxquerytime`},
		{text: "secures Consul's own traffic or issues its certificates, and the mesh has its own", settings: `
			agent.tls agent.cafile agent.capath agent.certfile agent.keyfile agent.servername agent.tlsciphersuites
			agent.tlsminversion agent.tlspreferserverciphersuites agent.verifyincoming agent.verifyincominghttps
			agent.verifyincomingrpc agent.verifyoutgoing agent.verifyserverhostname agent.encrypt
			agent.encryptverifyincoming agent.encryptverifyoutgoing agent.disablekeyringfile agent.autoencrypt
			agent.autoconfig agent.connect`},
		{text: "configures Consul's own cluster, which the mesh's servers replace", settings: `
			agent.server agent.bootstrap agent.bootstrapexpect agent.autopilot agent.performance agent.protocol
			agent.raftprotocol agent.raftsnapshotthreshold agent.raftsnapshotinterval agent.rafttrailinglogs
			agent.raftboltdb agent.raftlogstore agent.raftprevotedisabled agent.gossiplan agent.gossipwan
			agent.serflan agent.serfwan agent.serflanallowedcidrs agent.serfwanallowedcidrs agent.retryjoin
			agent.retryjoinwan agent.retryinterval agent.retryintervalwan agent.retrymax agent.retrymaxwan
			agent.startjoin agent.startjoinwan agent.rejoinafterleave agent.leaveonterminate
			agent.skipleaveoninterrupt agent.reconnecttimeout agent.reconnecttimeoutwan
			agent.advertisereconnecttimeout agent.serverrejoinagemax agent.primarydatacenter agent.primarygateways
			agent.primarygatewaysinterval agent.nonvotingserver agent.readreplica agent.segment agent.segments
			agent.nodeid agent.disablehostnodeid agent.disablecoordinates agent.sessionttlmin agent.rpc agent.xds
			agent.usestreamingbackend agent.peering agent.cloud agent.enablexdsloadbalancing`},
		{text: "affects only Consul's own process, logs, metrics or UI", settings: `
			agent.datadir agent.pidfile agent.loglevel agent.logjson agent.logfile agent.logrotateduration
			agent.logrotatebytes agent.logrotatemaxfiles agent.enablesyslog agent.syslogfacility agent.enabledebug
			agent.telemetry agent.audit agent.reporting agent.licensepath agent.ui agent.uiconfig agent.uidir
			agent.uicontentpath agent.disableupdatecheck agent.disableanonymoussignature agent.autoreloadconfig`},
		{
			text:     "says where Consul's agent listens, and the meshd agent has its own settings for that",
			settings: `agent.addresses agent.ports agent.clientaddr agent.bindaddr`,
		},
		{
			text:     "is the node's address, which the import doesn't set: give the meshd agent the same advertise",
			settings: `agent.advertiseaddr agent.advertiseaddripv4`,
		},
		{text: "affects how responses are cached or encoded, not which instances they list", settings: `
			agent.cache agent.discoverymaxstale agent.dnsconfig.allowstale agent.dnsconfig.maxstale
			agent.dnsconfig.nodettl agent.dnsconfig.servicettl agent.dnsconfig.usecache agent.dnsconfig.cachemaxage
			agent.dnsconfig.soa agent.dnsconfig.disablecompression agent.dnsconfig.enabletruncate
			agent.dnsconfig.udpanswerlimit agent.dnsconfig.enableadditionalnodemetatxt`},
	}
}

const localityText = "localities are not imported, so calls may reach other zones"

// unconvertedSettings explains the settings that are known to change outcomes.
func unconvertedSettings() []review {
	return []review{
		{
			settings: `service-defaults.mode proxy-defaults.mode sidecar.proxy.mode mesh.transparentproxy`,
			text:     "transparent proxying is not imported, so calls without an upstream bypass the mesh",
			remedy:   "set up traffic capture as described in docs/guide/capture.md",
			unsafe:   true,
		},
		{
			settings: `service-defaults.mutualtlsmode proxy-defaults.mutualtlsmode`,
			text:     "the host's proxy doesn't accept plaintext calls",
			remedy:   "keep the application's own port reachable for callers outside the mesh",
		},
		{
			settings: `service-defaults.expose proxy-defaults.expose sidecar.proxy.expose`,
			text:     "the listeners for exposed paths are not created",
			remedy:   "point their clients at the application's own port, or give them an upstream and an intention",
		},
		{
			settings: `service-defaults.destination service-defaults.externalsni`,
			text:     "the external destination is not imported",
			remedy:   "define it as described in docs/guide/egress.md",
		},
		{
			settings: `service-defaults.maxinboundconnections config.maxinboundconnections service-defaults.ratelimits
				service-defaults.maxrequestheaderskb config.maxrequestheaderskb`,
			text:   "the limit on inbound calls is not imported",
			remedy: "limit the service's calls as described in docs/reference/traffic.md",
		},
		{
			settings: `service-defaults.localconnecttimeoutms service-defaults.localrequesttimeoutms
				config.localconnecttimeoutms config.localrequesttimeoutms config.localidletimeoutms`,
			text:   "the timeout between the sidecar and its application is not imported",
			remedy: "give the service timeouts as described in docs/reference/traffic.md",
		},
		{
			settings: `upstreamconfig.passivehealthcheck`,
			text:     "the mesh ejects failing instances by its own thresholds",
			remedy:   "tune outlier detection as described in docs/guide/balancing.md",
		},
		{
			settings: `upstreamconfig.limits upstreamconfig.connecttimeoutms`,
			text:     "is not applied to any upstream in the service files",
			remedy:   "move it to the caller's own upstreams in Consul, and import again",
		},
		{
			settings: `service-splitter.splits.requestheaders service-splitter.splits.responseheaders`,
			text:     "the header changes of a split are not imported",
			remedy:   "change the headers in the route's rule, for all of its destinations",
			unsafe:   true,
		},
		{
			settings: `proxy-defaults.prioritizebylocality`,
			text:     localityText,
			remedy:   "set up zones as described in docs/reference/traffic.md",
		},
		{
			settings: `service.taggedaddresses agent.taggedaddresses agent.advertiseaddripv6`,
			text:     "the catalog and DNS won't list this address",
			remedy:   "register the service through the Consul API, or move its clients to its main address",
		},
		{
			settings: `service.enabletagoverride sidecar.enabletagoverride`,
			text:     "tags can't be changed through the catalog",
			remedy:   "change them in the service file, or register the service through the Consul API",
		},
		{
			settings: `service.socketpath sidecar.socketpath sidecar.proxy.localservicesocketpath`,
			text:     "the mesh doesn't deliver calls to a Unix socket",
			remedy:   "make the application listen on a TCP port",
		},
		{
			settings: `agent.domain agent.altdomain`,
			text:     "names in this domain don't resolve by default",
			remedy:   "add it to the domains of each agent's Consul DNS names, as described in docs/reference/consul.md",
		},
		{
			settings: `agent.dnsconfig.onlypassing agent.dnsconfig.arecordlimit`,
			text:     "DNS lists all instances that aren't critical, including those with a warning",
			remedy:   "make the checks fail for instances that must not be listed",
		},
		{
			settings: `agent.enablecentralserviceconfig`,
			text:     "this agent ignores service-defaults and proxy-defaults, but the import applies them",
			remedy:   "check the protocols and limits in the host's service files",
		},
		{
			settings: `agent.watches`,
			text:     "the meshd agent doesn't run watch handlers",
			remedy:   "run them with a separate client of the Consul API",
		},
		{
			settings: `terminating-gateway.services.certfile terminating-gateway.services.keyfile`,
			text:     "calls to the service present no client certificate",
			remedy:   "let the service accept calls without one, or keep a TLS proxy in front of it",
		},
	}
}

// A reviewIndex has the reviews by setting, and the paths that have reviewed settings below them.
type reviewIndex struct {
	bySetting map[string]review
	parents   map[string]bool
}

var reviews = sync.OnceValue(func() reviewIndex {
	index := reviewIndex{bySetting: map[string]review{}, parents: map[string]bool{}}

	for _, r := range slices.Concat(harmlessSettings(), unconvertedSettings()) {
		for setting := range strings.FieldsSeq(r.settings) {
			index.bySetting[setting] = r
		}
	}

	for _, setting := range slices.AppendSeq(slices.Collect(maps.Keys(sharedRoots())), maps.Keys(index.bySetting)) {
		path, _, _ := strings.Cut(setting, "=")
		for path = parentPath(path); path != ""; path = parentPath(path) {
			index.parents[path] = true
		}
	}

	return index
})

func parentPath(path string) string { return path[:max(0, strings.LastIndex(path, "."))] }

// find returns the most specific review that covers a setting.
func (index reviewIndex) find(path, value string) (review, bool) {
	if r, ok := index.bySetting[path+"="+value]; ok {
		return r, true
	}

	for ; path != ""; path = parentPath(path) {
		if r, ok := index.bySetting[path]; ok {
			return r, true
		}
	}

	return review{}, false
}
