module example.com/own-proxy

go 1.27.0
