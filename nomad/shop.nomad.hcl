# Two services in the mesh, on clients that have a meshd agent: web calls api.
# There is no sidecar, no secret and no published port.
#
#   nomad job run shop.nomad.hcl
#   meshctl intention allow web api

variable "image" {
  default = "busybox:1.37"
}

# Run the job with another one to see a redeploy.
variable "release" {
  default = "v1"
}

job "shop" {
  group "api" {
    count = 3

    # A network of its own. Don't declare the application's port: Nomad would publish it,
    # and others could reach it without the mesh.
    network {
      mode = "bridge"
    }

    # The mesh stops sending when Nomad decides to stop an allocation. Its tasks get their
    # signal this much later, so no request is lost.
    shutdown_delay = "3s"

    update {
      canary       = 1
      max_parallel = 2
      auto_promote = true
      # Nomad can't check a port on loopback. Give the application enough time to start.
      min_healthy_time = "5s"
    }

    service {
      name     = "api"
      provider = "nomad"
      tags = [
        "mesh.port=8080",
        "mesh.protocol=http",
        "mesh.check.http=/", # an instance gets requests only while this passes
      ]
      # Subsets of a service policy can pick instances by their metadata.
      meta {
        version = var.release
      }
    }

    task "api" {
      driver = "docker"
      config {
        image = var.image
        init  = true
        args  = ["httpd", "-f", "-p", "127.0.0.1:8080", "-h", "/local"]
      }
      template {
        destination = "local/index.html"
        data        = "api ${var.release}"
      }
      resources {
        memory = 32
      }
    }
  }

  group "web" {
    network {
      mode = "bridge"
    }

    # A group that only calls others needs no service block.
    meta = {
      "mesh.service"      = "web"
      "mesh.upstream.api" = "9191" # api is at 127.0.0.1:9191 in this group's network
    }

    task "web" {
      driver = "docker"
      config {
        image = var.image
        init  = true
        args  = ["sh", "-c", "while sleep 1; do wget -qO- http://127.0.0.1:9191/; echo; done"]
      }
      resources {
        memory = 32
      }
    }
  }
}
