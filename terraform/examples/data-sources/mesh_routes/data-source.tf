data "mesh_routes" "all" {}
