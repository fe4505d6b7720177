# Runs the sidecar and gateway tasks of Connect jobs with an idle image instead of Envoy.
# Copy this file to /etc/nomad.d/, and install nomad-client.conf too.
client {
  meta {
    "connect.sidecar_image" = "localhost/meshd-idle:1"
    "connect.gateway_image" = "localhost/meshd-idle:1"
  }
}
