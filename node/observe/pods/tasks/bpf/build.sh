#!/bin/sh
# Compiles tasks.bpf.c to the object that the Go package embeds. See
# node/traffic/steal/sklookup/bpf/build.sh, whose abi.h it shares.
#
#	build.sh [OBJECT]	an absolute path; default: ../tasks.bpf.o
set -eu
cd "$(dirname "$0")"
out=${1:-../tasks.bpf.o}
"${CLANG:-clang-14}" -O2 -g -target bpfel -mcpu=v2 \
	-Wall -Wextra -Werror -nostdinc -I../../../../traffic/steal/sklookup/bpf \
	-ffile-prefix-map="$PWD"=. -fdebug-prefix-map="$PWD"=. -fdebug-compilation-dir=. \
	-c tasks.bpf.c -o "$out"
"${LLVM_STRIP:-llvm-strip-14}" -g "$out"
