variable "partner_roots" {
  description = "The roots of the other trust domain, as PEM"
  type        = string
}

# With url, profile and endpoint_id, the servers would follow its rotations, too.
resource "mesh_federation" "partner" {
  name   = "partner.example.com"
  bundle = var.partner_roots
}
