resource "mesh_peer" "site_b" {
  name         = "site-b"
  trust_domain = "b.example.com"
}
