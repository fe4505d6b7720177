# An ordinary Consul Connect job. It serves the shop's page, for which it calls api and stock.
job "web" {
  group "web" {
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
      name = "web"
      port = "8080"

      check {
        name     = "alive"
        type     = "http"
        path     = "/healthz"
        expose   = true
        interval = "5s"
        timeout  = "2s"
      }

      connect {
        sidecar_service {
          proxy {
            # Connect ports default to tcp, but the gateway's site needs an HTTP service.
            config {
              protocol = "http"
            }

            upstreams {
              destination_name = "api"
              local_bind_port  = 9191
            }

            upstreams {
              destination_name = "stock"
              local_bind_port  = 9192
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

    task "web" {
      driver = "docker"
      user   = "65534"

      config {
        image = "busybox:1.37"
        init  = true
        args  = ["httpd", "-f", "-p", "127.0.0.1:8080", "-h", "/local"]
      }

      template {
        destination = "local/healthz"
        data        = "ok\n"
      }

      template {
        destination = "local/cgi-bin/index.cgi"
        perms       = "755"
        data        = <<-EOT
          #!/bin/sh
          status="200 OK"
          api=$(wget -qO- http://127.0.0.1:9191/ 2>&1) || status="502 Bad Gateway"
          stock=$(wget -qO- http://127.0.0.1:9192/ 2>&1) || status="502 Bad Gateway"

          printf 'Status: %s\r\nContent-Type: text/plain\r\n\r\n' "$status"
          printf '%s\n' 'web on {{ env "node.unique.name" }}' "$api" "$stock"
        EOT
      }

      resources {
        cpu    = 100
        memory = 64
      }
    }
  }
}
