data "mesh_egresses" "all" {}
