# Team shop's resources in TestNoDisclosure.
kind: policy
name: shop-team
rules:
  - {kinds: [service, instance, intention, gateway, export], namespace: shop, name: "*", verbs: [write]}
  - {kinds: [service], namespace: shop, name: "*", verbs: [tap]}
  - {kinds: [namespace], name: shop, verbs: [write]}
  - {kinds: [node, join_token, join_rule, label, jwt_provider, set, policy, role], name: "shop-*", verbs: [write]}
---
{kind: role, name: shop-role, policies: [shop-team]}
---
{kind: node, name: shop-node, services: ["shop/*"]}
---
{kind: intention, source: shop/web, destination: shop/api, action: allow}
---
{kind: intention, source: infra/edge, destination: shop/api, action: allow}
---
{kind: intention, source: infra/hushdb, destination: shop/api, action: allow} # a typo invites a suggestion
