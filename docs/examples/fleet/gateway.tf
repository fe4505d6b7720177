resource "mesh_gateway" "edge" {
  name = "edge"

  listeners = {
    http  = { port = 80, protocol = "http" } # redirects to HTTPS
    https = { port = 443, protocol = "https" }
  }

  # Ansible copies this file to the gateway's hosts: see group_vars/gateways.yml.
  certificates = {
    shop = { cert_file = "shop.pem" }
  }

  per_client = { requests = "200/s" }

  sites = {
    shop = {
      hosts   = [var.shop_hostname]
      service = "web"
    }
  }
}
