terraform import mesh_export.api default/api
