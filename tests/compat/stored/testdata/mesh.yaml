# What record.sh applies. It creates the other kinds with commands. Nothing here may expire or name a URL to fetch.
kind: namespace
name: shop
quota: {services: 50, gateways: 0}
---
kind: node
name: vm-b
services: [db, shop/*]
labels: {rack: r12}
addresses: [192.0.2.7]
---
kind: service
namespace: shop
name: cart
owner: team-shop
ports:
  - {name: http, protocol: http, default: true}
  - {name: admin, protocol: tcp}
---
# Declared, because the servers would remove an implicit service whose hosts are gone.
kind: service
name: worker
ports: [{name: default, protocol: tcp, default: true}]
---
kind: egress
name: "*.example.com"
service: example
ports: [443]
proxy: http://127.0.0.1:3128
---
kind: peer
name: site-b
trust_domain: other.test
datacenter: true
listed_ranges: [192.0.2.0/24]
---
kind: export
namespace: shop
name: cart
to: [site-b]
---
kind: export
namespace: shop
name: "*"
list_to: [site-b]
---
kind: label
name: pci
description: may see cards
services: [web, shop/*]
---
kind: jwt_provider
name: sso
issuer: sso
cookie: session
jwks: '{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}'
---
kind: intention
source: web
destination: api
action: allow
reason: OPS-77
---
kind: intention
source: label:pci
destination: shop/cart
rules:
  - {action: deny, path_prefix: /admin}
  - {action: allow, methods: [GET], jwt: {provider: sso, audiences: [shop]}}
---
kind: service_policy
namespace: shop
name: cart
subsets: {v1: {version: v1}, v2: {version: v2}}
timeouts: {request: 90s, per_try: 1s}
retry: {attempts: 2, "on": [timeout]}
rate_limit: {total: 6000/m}
balance: maglev
hash_on: {cookie: affinity, ttl: 1h}
tls_origination: {server_name: cart.example.com}
---
kind: service_policy
name: db
default_subset: primary
multiplex: false
aperture: false
roles: [{name: primary, exclusive: true}, {name: replica, keep_sessions: true}]
---
kind: service_policy
name: worker
subset_rules:
  - {name: active, tags: [active], not_tags: [draining]}
  - {name: standby, any_of: [{tags: [standby]}, {tags: [backup]}], keep_sessions: true}
failover_rules: [{from: {subset: active}, to: [{subset: standby}]}]
---
kind: route
namespace: shop
name: cart
rules:
  - {match: {path: /old}, redirect: {path: /new, status: 308}}
  - {match: {path_regex: "/items/([0-9]+)"}, rewrite: {path: /v2/$1}, balance: maglev, hash_on: {path: true}}
  - {match: {path: /search}, balance: maglev, hash_on: {query: q}}
  - to: [{subset: v1}]
---
kind: rollout
namespace: shop
name: cart
to: {version: v2}
from: {version: v1}
steps: [25, 100]
---
kind: gateway
name: edge
listeners: [{name: http, port: 80, protocol: http}]
sites:
  - {name: remote, hosts: [remote.example.com], service: "site-b:api"}
  - {name: all, hosts: ["*"], service: api, max_body_bytes: 1000000, rules: [{balance: maglev, hash_on: {source: true}}]}
---
kind: adoption
namespace: shop
name: cart
stage: closed
addresses: [{address: "192.0.2.8:8080", node: vm-b, instance: cart-1, port: http}]
floating_ips: [192.0.2.8]
open_ports: [admin]
preserve_dialed_address: true
gateways: [default/edge]
---
kind: adoption
name: api
stage: seen
---
kind: join_rule
name: nomad-workloads
nomad: {cluster: prod, audience: consul.io}
login: {namespaces: [default]}
---
kind: join_rule
name: pipeline
jwt:
  issuer: https://ci.example.com
  audience: mesh.test
  jwks: '{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}'
match: {repository_id: "74", ref: refs/heads/main}
login: {policies: [deployer]}
---
kind: policy
name: deployer
rules: [{kinds: [service, intention], namespace: shop, name: "*", verbs: [read, write]}]
---
kind: role
name: watchers
policies: [deployer, read-only]
