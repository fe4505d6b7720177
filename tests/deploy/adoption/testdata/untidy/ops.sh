#!/bin/sh
# This machine runs only the meshd server.
