data "mesh_federations" "all" {}
