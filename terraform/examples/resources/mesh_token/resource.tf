variable "ci_secret" {
  type      = string
  ephemeral = true
  sensitive = true
}

resource "mesh_token" "ci" {
  description       = "ci"
  policies          = ["shop-deployer"]
  ttl               = "2160h" # the provider's own token must last at least as long
  secret_wo         = var.ci_secret
  secret_wo_version = 1 # increment this to rotate the secret
}
