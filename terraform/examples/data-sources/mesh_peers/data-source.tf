data "mesh_peers" "all" {}
