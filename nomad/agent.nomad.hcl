# The meshd agent and mesh-proxy on every Nomad client, in place of their systemd units.
# The clients need the programs and the driver raw_exec. The job has no secret: the agent
# shows its workload identity to the mesh and to Nomad. See docs/guide/nomad.md.
#
#   nomad job run -var 'servers=["10.0.0.11"]' -var roots=sha256:... agent.nomad.hcl

variable "servers" {
  description = "The addresses of the mesh's servers."
  type        = list(string)
}

variable "roots" {
  description = "What 'meshd server fingerprint' prints."
  type        = string
}

variable "docker" {
  description = "Whether the clients have Docker or podman."
  default     = true
}

# These are as the packages of meshd make them.
variable "programs" {
  default = "/usr/bin"
}

variable "data_dir" {
  default = "/var/lib/meshd/agent"
}

variable "services_dir" {
  default = "/etc/meshd/services.d"
}

variable "proxy_user" {
  default = "mesh-proxy"
}

variable "proxy_group" {
  default = "mesh"
}

job "mesh-agent" {
  type      = "system"
  node_pool = "all"
  priority  = 90 # other jobs need it, so they must not displace it

  group "mesh" {
    # An update replaces mesh-proxy, and the calls of that client fail for some seconds.
    update {
      max_parallel = 1
    }

    restart {
      attempts = 10
      interval = "30s"
      delay    = "1s"
      mode     = "delay" # never give up
    }

    network {
      port "mesh" {
        static = 7443
      }
    }

    # As root, because it opens sockets in the networks of other allocations.
    task "agent" {
      driver = "raw_exec"
      config {
        command = "${var.programs}/meshd"
        args    = ["agent", "--config", "${NOMAD_TASK_DIR}/agent.hcl"]
      }

      # For Nomad's API. With ACLs, attach agent.policy.hcl to this job.
      identity {
        file = true
      }

      # For the join rule.
      identity {
        name = "mesh"
        aud  = ["mesh"]
        file = true
        ttl  = "10m"
      }

      template {
        destination = "local/agent.hcl"
        data        = <<-EOT
          servers      = ${jsonencode(var.servers)}
          node_name    = "nomad-{{ env "node.unique.id" }}"
          advertise    = "{{ env "NOMAD_IP_mesh" }}"
          data_dir     = "${var.data_dir}"
          services_dir = "${var.services_dir}"
          group        = "${var.proxy_group}"
          join {
            rule     = "nomad-clients"
            roots    = "${var.roots}"
            jwt_file = "{{ env "NOMAD_SECRETS_DIR" }}/nomad_mesh.jwt"
            rejoin   = true
          }
          proxy {
            user = "${var.proxy_user}"
          }
          nomad {
            address    = "unix://{{ env "NOMAD_SECRETS_DIR" }}/api.sock"
            token_file = "{{ env "NOMAD_SECRETS_DIR" }}/nomad_token"
            node_id    = "{{ env "node.unique.id" }}"
          }
          ${var.docker ? "containers {}" : ""}
        EOT
      }

      resources {
        memory = 256
      }
    }

    # A task of its own: it has no privilege, and goes on while the agent restarts.
    task "proxy" {
      driver       = "raw_exec"
      user         = var.proxy_user
      kill_timeout = "10s"
      config {
        command = "${var.programs}/mesh-proxy"
        args    = ["--state", "state", "--drain-timeout", "8s"]
      }
      resources {
        memory = 256
      }
    }
  }
}
