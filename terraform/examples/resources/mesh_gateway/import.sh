terraform import mesh_gateway.edge edge
