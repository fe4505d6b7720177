resource "mesh_rollout" "api" {
  name   = "api"
  to     = { version = "v2" }
  steps  = [1, 5, 25, 100]
  every  = "10m"
  guards = ["errors<1%", "p99<300ms"]
}
