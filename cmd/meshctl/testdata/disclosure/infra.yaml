# Team infra's resources in TestNoDisclosure. Team shop may not learn any name that starts with "hush-".
# It knows the other names of team infra, because it calls those services, is called by them, or can guess them.
{kind: namespace, name: shop}
---
{kind: intention, source: shop/api, destination: infra/ledger, action: allow}
---
{kind: intention, source: shop/web, destination: infra/guarded, action: allow}
---
{kind: namespace, name: infra}
---
{kind: namespace, name: hush-namespace}
---
{kind: intention, source: infra/ledger, destination: infra/hush-db, action: allow, reason: hush-reason}
---
{kind: intention, source: infra/edge, destination: infra/hush-admin, action: allow}
---
{kind: intention, source: infra/hush-caller, destination: infra/ledger, action: allow}
---
{kind: intention, source: infra/hush-caller, destination: infra/hush-admin, action: allow, mode: observe}
---
{kind: intention, source: "label:hush-label", destination: infra/hush-legacy, action: deny}
---
{kind: label, name: hush-label, services: [infra/hush-caller]}
---
{kind: service, namespace: infra, name: guarded, ports: [{name: default, protocol: http}]}
---
{kind: service, namespace: infra, name: hush-legacy, ports: [{name: default, protocol: tcp}]}
---
{kind: service, namespace: infra, name: hush-authorizer, ports: [{name: default, protocol: grpc}]}
---
{kind: service, namespace: infra, name: archive, ports: [{name: hush-port, protocol: http}]}
---
{kind: adoption, namespace: infra, name: hush-legacy, stage: seen}
---
kind: service_policy
namespace: infra
name: guarded
ext_authz: {service: infra/hush-authorizer}
rate_limit_service: {service: infra/hush-authorizer, domain: hush-domain, descriptors: [{entries: [{key: k, from: source}]}]}
---
{kind: service_policy, namespace: infra, name: vault, subsets: {hush-subset: {version: hush-old}}, peer_failover: {peers: [hush-peer]}}
---
{kind: route, namespace: infra, name: vault, rules: [{match: {path_prefix: /hush-prefix}, to: [{subset: hush-subset}]}]}
---
{kind: route, namespace: infra, name: ledger, rules: [{match: {path_prefix: /admin}, to: [{service: infra/guarded}]}]}
---
{kind: egress, name: hush-egress.test, service: infra/outside, ports: [443]}
---
{kind: peer, name: hush-peer}
---
{kind: export, namespace: infra, name: hush-db, to: [hush-peer]}
---
{kind: policy, name: hush-policy, rules: [{kinds: [service], namespace: infra, name: "*", verbs: [write]}]}
---
{kind: role, name: hush-role, policies: [hush-policy], groups: [hush-group]}
---
kind: jwt_provider
name: hush-provider
issuer: hush-issuer
jwks: '{"keys":[{"kty":"EC","crv":"P-256","kid":"1","use":"sig","x":"axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY","y":"T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU"}]}'
---
kind: join_rule
name: hush-rule
node: "hush-rule-{sub}"
namespace: infra
services: ["*"]
match: {sub: "ci*"}
jwt: {audience: mesh, jwks: '{"keys":[{"kty":"EC","crv":"P-256","kid":"1","use":"sig","x":"axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY","y":"T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU"}]}'}
---
kind: federation
name: hush-federation.test
bundle: '{"keys":[{"kty":"EC","crv":"P-256","kid":"1","use":"jwt-svid","x":"axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY","y":"T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU"}]}'
