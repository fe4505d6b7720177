terraform import mesh_route.api api
