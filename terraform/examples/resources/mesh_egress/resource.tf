resource "mesh_egress" "s3" {
  name    = "*.s3.amazonaws.com"
  service = "s3"
  ports   = [443]
}
