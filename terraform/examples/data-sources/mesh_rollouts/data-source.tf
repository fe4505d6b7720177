data "mesh_rollouts" "all" {}
