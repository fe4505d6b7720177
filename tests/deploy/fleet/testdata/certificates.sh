#!/bin/sh
# Creates a company CA, and has it issue certificates for the store and the shop.
set -eu
umask 077
mkdir -p secrets
cd secrets

create() {
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 "$@" 2>&1
}

issue() {
	create -CA store-ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE "$@"
}

create -subj /CN=company -keyout ca.key -out store-ca.pem
issue -subj /CN=store -addext subjectAltName=IP:10.0.0.5 -keyout store.key -out store.pem
issue -subj /CN=shop -addext subjectAltName=DNS:shop.example.com -keyout privkey.pem -out fullchain.pem

# The guide's curl command trusts this file.
cp store-ca.pem shop.example.com.crt
