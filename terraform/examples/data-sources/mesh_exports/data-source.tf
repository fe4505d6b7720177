data "mesh_exports" "all" {}
