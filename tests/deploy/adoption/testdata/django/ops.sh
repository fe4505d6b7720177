#!/bin/sh
# HAProxy and nginx, which both balance over the application hosts, and Prometheus. Neither balancer retries a POST that it has sent.
set -eu
# shellcheck source=/dev/null
. /mnt/common.sh

cat >/etc/haproxy/haproxy.cfg <<CONF
global
  user haproxy
  maxconn 200

defaults
  mode http
  option redispatch
  timeout connect 5s
  timeout client 60s
  timeout server 60s

listen shop
  bind :80
  balance roundrobin
  server app1 $APP1:8000 check
  server app2 $APP2:8000 check
CONF

rm /etc/nginx/sites-enabled/default
cat >/etc/nginx/conf.d/shop.conf <<CONF
upstream shop {
  server $APP1:8000 max_fails=0;
  server $APP2:8000 max_fails=0;
}

server {
  listen 8080;

  location / {
    proxy_pass http://shop;
    proxy_connect_timeout 5s;
  }
}
CONF

cat >/etc/prometheus/prometheus.yml <<CONF
global:
  scrape_interval: 3s

scrape_configs:
  - job_name: node
    static_configs:
      - targets: ["localhost:9100", "$APP1:9100", "$APP2:9100", "$DB1:9100", "$DB2:9100"]
CONF

start_units true haproxy.service nginx.service prometheus.service
