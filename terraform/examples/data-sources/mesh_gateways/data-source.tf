data "mesh_gateways" "all" {}
