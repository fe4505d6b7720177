resource "mesh_label" "pci" {
  name     = "pci"
  services = ["checkout", "refunds"]
}

resource "mesh_intention" "pci_cards" {
  source      = "label:${mesh_label.pci.name}"
  destination = "cards"
  action      = "allow"
}
