resource "mesh_route" "api" {
  name = "api"
  rules = [
    { match = { path_prefix = "/v2/" }, to = [{ subset = "v2" }] },
    { to = [{ subset = "v1", weight = 95 }, { subset = "v2", weight = 5 }], sticky = { cookie = "session" } },
  ]
}
