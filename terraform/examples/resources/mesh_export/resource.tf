resource "mesh_export" "api" {
  name = "api"
  to   = ["site-b"]
}
