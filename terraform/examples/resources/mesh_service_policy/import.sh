terraform import mesh_service_policy.api api
