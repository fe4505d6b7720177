data "mesh_service_policies" "all" {}
