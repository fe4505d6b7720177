# The mesh of the tests pairs with two others.

provider "mesh" {
  alias   = "bare"
  address = "unix://${abspath(path.root)}/bare.sock"
}
resource "mesh_peer" "bare" { name = "bare" }
resource "mesh_peer_token" "bare" {
  peer = mesh_peer.bare.name
}
resource "mesh_peer" "from_bare" {
  provider = mesh.bare
  name     = "a"
}
resource "mesh_peer_join" "bare" {
  provider = mesh.bare
  peer     = mesh_peer.from_bare.name
  token    = mesh_peer_token.bare.token
}

provider "mesh" {
  alias   = "full"
  address = "unix://${abspath(path.root)}/full.sock"
}
resource "mesh_peer" "full" { name = "full" }
resource "mesh_peer_token" "full" {
  peer = mesh_peer.full.name
  ttl  = "2d"
}
resource "mesh_peer" "from_full" {
  provider = mesh.full
  name     = "a"
}
resource "mesh_peer_join" "full" {
  provider = mesh.full
  peer     = mesh_peer.from_full.name
  token    = mesh_peer_token.full.token
}

# A service moves to the other site, and a database's primary can be in either.
resource "mesh_route" "api" {
  name  = "api"
  rules = [{ to = [{ weight = 90 }, { service = "${mesh_peer.full.name}:api", weight = 10 }] }]
}
resource "mesh_service_policy" "db" {
  name           = "db"
  default_subset = "primary"
  roles          = { primary = { exclusive = true } }
  role_peers     = [mesh_peer.full.name, mesh_peer.bare.name]
}
