# The VMs' api service as a Nomad job, for the guide's second week.
job "api" {
  group "api" {
    count = 2

    network {
      mode = "bridge"
    }

    # Keep this longer than your slowest request.
    shutdown_delay = "5s"

    update {
      canary            = 1
      auto_promote      = true
      auto_revert       = true
      min_healthy_time  = "5s"
      healthy_deadline  = "2m"
      progress_deadline = "3m"
    }

    service {
      name = "api"
      port = "8081"

      check {
        name     = "alive"
        type     = "http"
        path     = "/"
        expose   = true
        interval = "5s"
        timeout  = "2s"
      }

      connect {
        sidecar_service {
          proxy {
            # Use the same protocol as the instances on the VMs.
            config {
              protocol = "http"
            }
          }
        }

        # The host's proxy does the work, so the sidecar task is idle.
        sidecar_task {
          resources {
            cpu    = 10
            memory = 32
          }
        }
      }
    }

    task "api" {
      driver = "docker"
      user   = "65534"

      config {
        image = "busybox:1.37"
        init  = true
        args  = ["httpd", "-f", "-p", "127.0.0.1:8081", "-h", "/local"]
      }

      template {
        destination = "local/index.html"
        data        = "api on {{ env \"node.unique.name\" }}\n"
      }

      resources {
        cpu    = 100
        memory = 64
      }
    }
  }
}
