data "mesh_jwt_providers" "all" {}
