# Each resource of the provider twice: with nothing but what it needs, and with everything.
resource "mesh_namespace" "bare" { name = "batch" }
resource "mesh_namespace" "full" {
  name    = "shop"
  observe = { until = "2020-01-31T18:00:00+02:00", reason = "OPS-1" }
}

resource "mesh_label" "bare" { name = "nobody" }
resource "mesh_label" "full" {
  name        = "pci"
  description = "may see cards"
  services    = ["web", "default/*"]
}

locals {
  jwks = jsonencode({ keys = [{ kty = "OKP", crv = "Ed25519", x = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo" }] })
}
resource "mesh_jwt_provider" "bare" {
  name   = "sso"
  issuer = "sso"
  jwks   = local.jwks
}
resource "mesh_jwt_provider" "full" {
  name       = "edge"
  issuer     = "edge"
  jwks       = local.jwks
  clock_skew = "0s"
  header     = "X-User"
}

resource "mesh_node" "bare" { name = "vm-1" }
resource "mesh_node" "full" {
  name     = "vm-2"
  services = ["web", "batch/*"]
  labels   = { rack = "r12", "team.example.com" = "a b" }
}

resource "mesh_service" "bare" { name = "client" }
resource "mesh_service" "full" {
  namespace = "batch"
  name      = "cron"
  owner     = "team-batch"
  ports = {
    http  = { protocol = "http", default = true, upgrade = true }
    admin = { protocol = "tcp", was = "http", default = false }
  }
}

resource "mesh_intention" "bare" {
  source      = "web"
  destination = "api"
  action      = "allow"
}
resource "mesh_intention" "full" {
  source      = "spiffe://other.example.com/ns/default/svc/web"
  destination = "default/api"
  reason      = "OPS-77: until the migration ends"
  expires     = "2099-01-31T18:00:00+02:00"
  ports       = ["http", "admin"]
  rules = [
    { action = "deny", path_prefix = "/v1/admin" },
    { action = "allow", path = "/", upgrades = ["tcp"] },
    {
      action = "allow", methods = ["POST", "GET"], path_regex = "/v1/jobs/[0-9]+", headers = [
        { name = "x-a", exact = "a" }, { name = "x-b", prefix = "b" }, { name = "x-c", suffix = "c" },
        { name = "x-d", regex = "d+" }, { name = "x-e", present = true, invert = true },
      ]
    },
  ]
  temporary = [
    { action = "allow", ports = ["http"], reason = "OPS-78", expires = "2098-01-31T18:00:00+02:00" },
    { rules = [{ action = "allow", methods = ["GET"] }], expires = "2098-02-28T18:00:00Z" },
  ]
}

resource "mesh_intention" "observed" {
  source      = "label:${mesh_label.full.name}"
  destination = "api"
  action      = "allow"
  mode        = "enforce"
  jwt         = { provider = mesh_jwt_provider.bare.name, audiences = ["shop", "api"] }
  observe = {
    rules = [{ action = "allow", jwt = { provider = mesh_jwt_provider.full.name, audiences = ["*"], claims = [{ name = "groups", exact = "ops" }] } }]
  }
}

resource "mesh_intentions" "bare" {
  destination = "client"
  intentions  = {}
}
resource "mesh_intentions" "full" {
  destination = "default/db"
  intentions = {
    web       = { action = "allow" }
    "batch/*" = { reason = "reports", rules = [{ action = "allow", methods = ["GET"] }] }
  }
}

resource "mesh_policy" "bare" {
  name  = "operators"
  rules = [{ kinds = ["operator"], verbs = ["read"] }]
}
resource "mesh_policy" "full" {
  name        = "deployer"
  description = "what CI may do"
  rules = [
    { kinds = ["service", "intention"], namespace = "shop", name = "*", verbs = ["read", "write"] },
    { kinds = ["node"], name = "vm-*", verbs = ["read"] },
  ]
}

resource "mesh_role" "bare" {
  name     = "watchers"
  policies = ["read-only"]
}
resource "mesh_role" "full" {
  name        = "shop-team"
  description = "who runs the shop"
  policies    = ["deployer", "read-only"]
}

resource "mesh_join_rule" "bare" {
  name  = "nomad"
  jwt   = { audience = "mesh", jwks_url = "https://nomad.example.com:4646/.well-known/jwks.json" }
  match = { nomad_job_id = "mesh-agent" }
  node  = "{nomad_allocation_id}"
}
resource "mesh_join_rule" "full" {
  name     = "fleet"
  x509     = { ca_pem = data.mesh_ca_roots.mesh.pem } # any CA will do here
  match    = { dns = "*.example.com", organization = "Example" }
  node     = "{host}"
  services = ["web", "{organizational_unit}/*"]
  replace  = true
}
data "mesh_ca_roots" "mesh" {}

resource "mesh_egress" "bare" {
  name    = "*.example.com"
  service = "example"
}

resource "mesh_egress" "full" {
  name      = "db.example.org"
  service   = "example"
  ports     = [6380]
  protocol  = "tcp"
  tls       = { ca_file = "/etc/db.pem" }
  addresses = ["10.20.0.0/16"]
  gateways  = ["vm-out"]
}

resource "mesh_peer" "bare" {
  name = "site-b"
}
resource "mesh_peer" "full" {
  name         = "site-c"
  trust_domain = "c.example.com"
  gateway      = "edge-c"
  direct       = ["10.3.0.0/16"]
  advertise    = ["mesh.example.com:7400"]
  servers      = ["mesh.c.example.com:7400"]

  datacenter    = true
  listed_ranges = ["10.3.0.0/16"]
}
resource "mesh_export" "bare" {
  name = "db"
  to   = [mesh_peer.bare.name]
}
resource "mesh_export" "full" {
  namespace = mesh_namespace.full.name
  name      = "cart"
  to        = [mesh_peer.bare.name, mesh_peer.full.name]
  list_to   = [mesh_peer.full.name]
}
resource "mesh_export" "listed" {
  namespace = mesh_namespace.full.name
  name      = "*"
  list_to   = [mesh_peer.full.name]
}
resource "mesh_federation" "bare" {
  name   = "static.example.org"
  bundle = data.mesh_ca_roots.mesh.pem
}
resource "mesh_federation" "full" {
  name        = "partner.example.org"
  url         = "https://127.0.0.1:1/v1/ca/bundle" # nothing listens on the test's servers
  profile     = "https_spiffe"
  endpoint_id = "spiffe://partner.example.org/server/*"
  bundle      = data.mesh_ca_roots.mesh.pem
  refresh     = "10m"
}

resource "mesh_token" "bare" {
  policies  = ["read-only"]
  secret_wo = "first-secret-0123456789-0123456789"
}
resource "mesh_token" "full" {
  description       = "ci"
  policies          = ["deployer"]
  roles             = ["watchers"]
  ttl               = "24h"
  secret_wo         = "second-secret-0123456789-0123456789"
  secret_wo_version = 1
}

resource "mesh_gateway" "bare" {
  name      = "edge"
  listeners = { http = { port = 80, protocol = "http" } }
  sites     = { all = { hosts = ["*"], service = "web" } }
}
resource "mesh_gateway" "full" {
  name         = "front"
  listeners    = { https = { port = 443, protocol = "https", trusted_proxies = ["10.0.0.0/8"] } }
  certificates = { shop = { cert_file = "shop.pem" } }
  per_client   = { requests = "50/s" }
  sites = {
    shop = {
      hosts       = ["shop.example.com"]
      rules       = [{ match = { path_prefix = "/v1/" }, to = [{ service = "api" }] }]
      access      = [{ paths = ["/v1/admin"], allow = ["192.0.2.0/24"] }]
      hsts        = { max_age = "1h" }
      compression = {}
    }
  }
}

resource "mesh_service_policy" "bare" { name = "db" }
resource "mesh_service_policy" "full" {
  namespace          = "shop"
  name               = "cart"
  subsets            = { v1 = { version = "v1" }, v2 = { version = "v2", tier = "gold" }, all = {} }
  default_subset     = "v1"
  failover           = [{ subset = "all" }, { service = "batch/cron", port = "http" }]
  subset_rules       = { live = { tags = ["b", "a"], not_meta = { tier = ["test", "dev"] }, any_of = [{ meta_keys = ["rack"] }, { tagged = false }] } }
  failover_rules     = [{ from = { subset = "live" }, to = [{ subset = "v1" }] }]
  timeouts           = { request = "90s", per_try = "1000ms", idle = "0s" }
  retry              = { attempts = 2, on = ["timeout", "5xx"], methods = ["POST", "GET"], backoff = "10ms..1000ms" }
  retry_budget       = { percent = 10, min_per_second = 5 }
  limits             = { requests = 100, requests_per_instance = 60 }
  rate_limit         = { total = "6000/m", per_source = "100/s" }
  ejection           = { enabled = false }
  balance            = "maglev"
  hash_on            = { cookie = "session" }
  zones              = "off"
  slow_start         = "0s"
  max_connection_age = "10m"
  deadline           = "follow"
  ext_authz          = { address = "127.0.0.1:9191", timeout = "1000ms", paths = ["/admin/*"], except_paths = ["/admin/ping"], context = { tier = "gold" } }
  rate_limit_service = { address = "127.0.0.1:8081", domain = "cart", descriptors = [{ entries = [{ key = "caller", from = "source" }] }] }
  multiplex          = false
  aperture           = false
  tls_origination    = { server_name = "cart.example.com", ca_file = "/etc/ssl/cart.pem" }
  filters            = [{ name = "second" }, { name = "first", ports = ["grpc"], config = { a = "b" } }]
  ports              = { grpc = { subsets = { v3 = { version = "v3" } }, timeouts = { request = "0s" } } }
}

resource "mesh_adoption" "bare" {
  name  = "db"
  stage = "seen"
}
resource "mesh_adoption" "full" {
  namespace  = "shop"
  name       = "cart"
  stage      = "enforced"
  addresses  = [{ address = "192.0.2.17:8080", node = "vm-2", instance = "cart-1", port = "http" }]
  open_ports = ["http"]
  gateways   = ["default/edge"]
}

resource "mesh_rollout" "bare" {
  name = "db"
  to   = { version = "v2" }
}
resource "mesh_rollout" "full" {
  namespace    = "shop"
  name         = "cart"
  to           = { version = "v2" }
  from         = { version = "v1" }
  steps        = [0.1, 25, 100]
  every        = "600s"
  guards       = ["p99<300ms", "errors<1%"]
  allow_tcp    = true
  min_requests = 200
  ready_within = "5m"
  sticky       = { cookie = "session" }
}

resource "mesh_route" "bare" {
  name          = "db"
  override_from = ["web"]
}
resource "mesh_route" "full" {
  namespace = "shop"
  name      = "cart"
  rules = [
    { match = { path = "/old", query = [{ name = "a", present = true }] }, redirect = { path = "/new", status = 308 } },
    { name = "search", match = { path = "/search" }, rate_limit = { per_header = { name = "x-api-key", rate = "10/s" } } },
    { match = { path_prefix = "/jobs/" }, to = [{ service = "batch/cron" }], rewrite = { path_prefix = "/" } },
    {
      to              = [{ subset = "v1", weight = 100 }, { subset = "v2", weight = 0 }]
      sticky          = { header = "x-user" }
      request_headers = { set = { x-a = "b" }, remove = ["x-c"] }
      mirror          = { subset = "v2", percent = 0.1 }
      fault           = { status = 503, for = "10m" }
    },
  ]
}
