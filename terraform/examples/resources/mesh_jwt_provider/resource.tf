resource "mesh_jwt_provider" "sso" {
  name     = "sso"
  issuer   = "https://sso.example.com"
  jwks_url = "https://sso.example.com/keys"
}

resource "mesh_intention" "web_orders" {
  source      = "web"
  destination = "orders"
  action      = "allow"
  jwt         = { provider = mesh_jwt_provider.sso.name, audiences = ["orders"] }
}
