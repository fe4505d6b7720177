data "mesh_labels" "all" {}
