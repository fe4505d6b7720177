terraform import mesh_label.pci pci
