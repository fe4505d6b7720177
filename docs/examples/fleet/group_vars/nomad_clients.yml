# Jobs define their own services, so these hosts may run any service.
mesh_nomad_client: true
