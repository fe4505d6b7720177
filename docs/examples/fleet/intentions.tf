# The mesh denies every call that isn't allowed here.
resource "mesh_intention" "edge_web" {
  source      = "edge"
  destination = "web"
  action      = "allow"
}

resource "mesh_intention" "web_api" {
  source      = "web"
  destination = "api"
  action      = "allow"
}

resource "mesh_intention" "web_stock" {
  source      = "web"
  destination = "stock"
  rules       = [{ action = "allow", methods = ["GET", "HEAD"] }]
}
