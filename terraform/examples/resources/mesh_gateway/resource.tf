resource "mesh_gateway" "edge" {
  name = "edge"
  listeners = {
    http  = { port = 80, protocol = "http" }
    https = { port = 443, protocol = "https" }
  }
  certificates = { shop = { cert_file = "shop.pem" } }
  sites        = { shop = { hosts = ["shop.example.com"], service = "web" } }
}
