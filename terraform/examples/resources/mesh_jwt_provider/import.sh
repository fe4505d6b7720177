terraform import mesh_jwt_provider.sso sso
