terraform import mesh_peer.site_b site-b
