module example.com/own-proxy

go 1.26.0
