terraform import mesh_egress.s3 '*.s3.amazonaws.com'
