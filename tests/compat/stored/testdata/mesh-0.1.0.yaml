# What record.sh applies to 0.1.0, and for the supplements.
kind: namespace
name: shop
---
kind: node
name: vm-b
services: [db, shop/*]
labels: {rack: r12}
---
kind: service
namespace: shop
name: cart
ports:
  - {name: http, protocol: http, default: true}
  - {name: admin, protocol: tcp}
---
kind: intention
source: web
destination: api
action: allow
---
kind: intention
source: web
destination: shop/cart
rules:
  - {action: deny, path_prefix: /admin}
  - {action: allow, methods: [GET]}
---
kind: policy
name: deployer
rules: [{kinds: [service, intention], namespace: shop, name: "*", verbs: [read, write]}]
---
kind: role
name: watchers
policies: [deployer, read-only]
