#!/bin/sh
# Compiles tracer.bpf.c to the object that the Go package embeds. See
# ../../../steal/sklookup/bpf/build.sh, whose headers it shares.
#
#	build.sh [OBJECT]	an absolute path; default: ../tracer.bpf.o
set -eu
cd "$(dirname "$0")"
out=${1:-../tracer.bpf.o}
"${CLANG:-clang-14}" -O2 -g -target bpfel -mcpu=v2 \
	-Wall -Wextra -Werror -nostdinc -I../../../steal/sklookup/bpf \
	-ffile-prefix-map="$PWD"=. -fdebug-prefix-map="$PWD"=. -fdebug-compilation-dir=. \
	-c tracer.bpf.c -o "$out"
"${LLVM_STRIP:-llvm-strip-14}" -g "$out"
