# The team can troubleshoot its services, and look up their denials. It changes intentions by editing intentions.tf.
resource "mesh_policy" "shop_team" {
  name = "shop-team"
  rules = [
    { kinds = ["service"], namespace = "default", name = "*", verbs = ["read", "tap"] },
    { kinds = ["instance", "intention", "gateway"], namespace = "default", name = "*", verbs = ["read"] },
    { kinds = ["node"], name = "*", verbs = ["read"] },
  ]
}

resource "mesh_role" "shop_team" {
  name     = "shop-team"
  policies = [mesh_policy.shop_team.name]
  groups   = var.shop_team_groups
}

# The deployment pipeline can run canary releases and drain instances, but can't change intentions.
resource "mesh_policy" "shop_deployer" {
  name = "shop-deployer"
  rules = [
    { kinds = ["service", "instance"], namespace = "default", name = "*", verbs = ["write"] },
    { kinds = ["intention"], namespace = "default", name = "*", verbs = ["read"] },
  ]
}

# This token doesn't expire, because Terraform's own token doesn't. Its secret is never in the state.
resource "mesh_token" "pipeline" {
  description       = "pipeline"
  policies          = [mesh_policy.shop_deployer.name]
  secret_wo         = trimspace(file("${path.module}/secrets/pipeline.token"))
  secret_wo_version = 1 # to rotate the secret, change the file and increment this number
}
