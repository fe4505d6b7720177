# A Nomad cluster of one machine, with the default consul settings.
data_dir             = "/var/lib/nomad"
disable_update_check = true

advertise {
  http = "{{ GetInterfaceIP \"eth0\" }}"
  rpc  = "{{ GetInterfaceIP \"eth0\" }}"
  serf = "{{ GetInterfaceIP \"eth0\" }}"
}

server {
  enabled          = true
  bootstrap_expect = 1
}

client {
  enabled           = true
  network_interface = "eth0"
  cni_path          = "/opt/cni/bin:/usr/lib/cni"
  cpu_total_compute = 16000
  memory_total_mb   = 16000
  options           = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}

plugin "docker" {
  config {
    infra_image = "pause:1"
    gc { image = false }
  }
}
