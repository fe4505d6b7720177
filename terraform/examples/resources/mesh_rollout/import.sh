terraform import mesh_rollout.api api
