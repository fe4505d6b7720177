# Terraform owns the intentions, the gateway's sites, and access to the mesh's API.
# Don't add mesh_node resources here, because Ansible owns the nodes.
terraform {
  required_version = ">= 1.11"

  required_providers {
    mesh = { source = "registry.terraform.io/meshd/mesh" }
  }
}

# The playbook writes these two files, and sets the variables from the inventory.
provider "mesh" {
  address    = join(",", var.servers)
  ca_file    = "${path.module}/mesh-roots.pem"
  token_file = "${path.module}/secrets/terraform.token"
}

variable "servers" {
  description = "The addresses of the mesh's servers. Run the playbook first, which sets this variable."
  type        = list(string)
}

variable "shop_hostname" {
  description = "The shop's public hostname."
  type        = string
}

variable "shop_team_groups" {
  description = "The single sign-on groups whose members get the shop-team role."
  type        = list(string)
}
