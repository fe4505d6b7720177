resource "mesh_peer" "cloud" {
  name      = "cloud"
  advertise = ["mesh.example.com:7400"]
}

resource "mesh_peer_token" "cloud" {
  peer = mesh_peer.cloud.name
}
