terraform import mesh_federation.partner partner.example.com
