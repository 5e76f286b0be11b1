#!/bin/sh
# Builds the programs into the directory $1.
set -e
cd "$(dirname "$0")"
cp cart.py cart.js "$1"
javac -d "$1" Cart.java
CGO_ENABLED=0 go build -ldflags='-s -w' -o "$1/cart-go" cart.go
gcc -O1 -fno-omit-frame-pointer -o "$1/cart-fp" cart.c
gcc -O2 -fomit-frame-pointer -o "$1/cart-nofp" cart.c
gcc -O1 -g -o "$1/cart-split" cart.c
cd "$1"
objcopy --only-keep-debug cart-split cart-split.debug
objcopy --strip-all --add-gnu-debuglink=cart-split.debug cart-split
