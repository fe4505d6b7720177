resource "mesh_service_policy" "api" {
  name           = "api"
  subsets        = { v1 = { version = "v1" }, v2 = { version = "v2" } }
  default_subset = "v1"
  timeouts       = { request = "3s", per_try = "1s" }
  retry          = { on = ["gateway_error", "timeout"] }
}
