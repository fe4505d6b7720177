# A service in the mesh, on Nomad clients that have no agent of their own. Each allocation
# runs an agent with mesh-proxy, and is a node of the mesh for as long as it runs. It joins by
# its workload identity, so the job has no secret. docs/guide/nomad-sidecar.md has the join
# rule that it needs.
#
#   nomad job run -var 'servers=["10.0.0.11"]' -var roots=sha256:... sidecar.nomad.hcl
#
# For your own service, change the name of the job, the service file and the task "app".

variable "servers" {
  description = "The addresses of the mesh's servers."
  type        = list(string)
}

variable "roots" {
  description = "What `meshd server fingerprint` prints on a server. It is no secret."
  type        = string
}

variable "meshd" {
  description = "The path of meshd in the tasks. mesh-proxy must be beside it."
  default     = "/usr/bin/meshd"
}

job "web" {
  update {
    # An old allocation stops only after a new one gets requests: see the check below.
    canary           = 1
    max_parallel     = 1
    auto_promote     = true
    auto_revert      = true
    min_healthy_time = "5s"
  }

  group "web" {
    count = 2

    network {
      # The tasks share a loopback that nothing else reaches. Don't list the application's
      # port: Nomad would publish it on the host, past the intentions.
      mode = "bridge"
      port "mesh" { to = 7443 }
      port "ready" { to = 7492 }
    }

    # Only for deployments and drains of Nomad. The check passes when the application is
    # healthy and the servers of the mesh know that. Add no check_restart: an outage of these
    # servers would then restart applications that work.
    service {
      provider = "nomad"
      name     = "${JOB}-mesh"
      port     = "ready"
      check {
        type     = "http"
        path     = "/ready"
        interval = "2s"
        timeout  = "2s"
      }
    }

    # The agent and mesh-proxy. Nomad starts this task first, and stops it last.
    task "mesh" {
      lifecycle {
        hook    = "prestart"
        sidecar = true
      }

      driver = "exec"
      config {
        command = var.meshd
        args    = ["agent", "--config", "${NOMAD_TASK_DIR}/agent.hcl"]
      }

      # Nomad signs this JWT, writes it to secrets/nomad_mesh.jwt, and renews it.
      identity {
        name = "mesh"
        aud  = ["mesh"]
        file = true
        ttl  = "10m"
      }

      # What the allocation runs, and whom it calls: docs/reference/services.md.
      template {
        destination = "local/services.d/service.hcl"
        change_mode = "noop" # the agent notices changes by itself
        data        = <<-EOT
          service "{{ env "NOMAD_JOB_ID" }}" {
            namespace = "{{ env "NOMAD_NAMESPACE" }}"
            port      = 8080
            protocol  = "http"
            check "alive" {
              http     = "http://127.0.0.1:8080/"
              interval = "2s"
            }
            upstream "default/api" { local_port = 9191 }
          }
        EOT
      }

      # Keys are in the task's secrets folder. That is in memory, survives a restart of the
      # task, and is hidden from the other tasks and from `nomad alloc fs`.
      template {
        destination = "local/agent.hcl"
        data        = <<-EOT
          servers        = ${jsonencode(var.servers)}
          node_name      = "alloc-{{ env "NOMAD_ALLOC_ID" }}"
          advertise      = "{{ env "NOMAD_HOST_IP_mesh" }}"
          advertise_port = {{ env "NOMAD_HOST_PORT_mesh" }}
          ready_address  = "0.0.0.0:{{ env "NOMAD_PORT_ready" }}"
          data_dir       = "{{ env "NOMAD_SECRETS_DIR" }}/agent"
          services_dir   = "{{ env "NOMAD_TASK_DIR" }}/services.d"
          socket         = "{{ env "NOMAD_ALLOC_DIR" }}/tmp/agent.sock"
          join {
            rule       = "nomad-sidecars"
            roots      = "${var.roots}"
            jwt_file   = "{{ env "NOMAD_SECRETS_DIR" }}/nomad_mesh.jwt"
            token_file = "{{ env "NOMAD_SECRETS_DIR" }}/join.token" # never that of the client
            rejoin     = true
          }
          proxy {
            supervise = true
            mesh_port = {{ env "NOMAD_PORT_mesh" }}
            socket    = "{{ env "NOMAD_SECRETS_DIR" }}/proxy.sock"
            state_dir = "{{ env "NOMAD_SECRETS_DIR" }}/proxy"
          }
        EOT
      }

      # The application has no mesh while this task is down, so don't wait the usual 15 s.
      restart {
        delay    = "1s"
        attempts = 5
        interval = "5m"
        mode     = "fail"
      }

      kill_timeout = "15s" # mesh-proxy gives open connections 8 s

      resources {
        cpu     = 100
        memory  = 128
        secrets = 16 # MB
      }
    }

    # Nomad only waits until a sidecar runs, not until it works. This task ends when the
    # upstreams can be called, and the application starts after that.
    task "mesh-wait" {
      lifecycle {
        hook = "prestart"
      }

      driver = "exec"
      config {
        command = var.meshd
        args    = ["health", "--wait", "1m", "--socket", "${NOMAD_ALLOC_DIR}/tmp/agent.sock"]
      }

      resources {
        cpu    = 20
        memory = 64
      }
    }

    # The application listens on 127.0.0.1:8080, and calls api at 127.0.0.1:9191.
    task "app" {
      driver = "exec"
      config {
        command = "/usr/bin/python3"
        args    = ["-m", "http.server", "--bind", "127.0.0.1", "--directory", "${NOMAD_TASK_DIR}", "8080"]
      }

      # About a second after Nomad decides to stop the allocation, it gets no new requests.
      # The rest of this time is for those in progress.
      shutdown_delay = "5s"

      resources {
        cpu    = 100
        memory = 64
      }
    }
  }
}
