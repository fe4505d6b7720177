# Two mesh services, where web calls api, for Nomad clients that run a meshd agent.
# The job needs no sidecars, secrets or published ports.
#
#   nomad job run shop.nomad.hcl
#   meshctl intention allow web api

variable "image" {
  default = "busybox:1.37"
}

# Change this value and rerun the job to trigger a redeployment.
variable "release" {
  default = "v1"
}

job "shop" {
  group "api" {
    count = 3

    # Use an isolated network. Don't declare the application's port, because Nomad would
    # publish it and clients could bypass the mesh.
    network {
      mode = "bridge"
    }

    # The mesh stops sending requests as soon as Nomad decides to stop an allocation. Delaying
    # the shutdown signal lets in-flight requests finish.
    shutdown_delay = "3s"

    update {
      canary       = 1
      max_parallel = 2
      auto_promote = true
      # The agent holds the deployment until the mesh's check passes, and fails it otherwise.
      auto_revert      = true
      min_healthy_time = "5s"
    }

    service {
      name     = "api"
      provider = "nomad"
      tags = [
        "mesh.port=8080",
        "mesh.protocol=http",
        "mesh.check.http=/", # an instance receives requests only while this check passes
      ]
      # A service policy can use this metadata to define subsets.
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

    # A group that only makes outbound calls doesn't need a service block.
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
