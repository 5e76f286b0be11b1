#!/bin/sh
# Compiles filter.bpf.c to the object that the Go package embeds.
#
#	build.sh [OBJECT]	default: ../filter.bpf.o
#
# The output depends only on the sources and clang's major version: it uses no
# system headers or absolute paths, and debug information other than BTF is
# stripped. CLANG and LLVM_STRIP override the tools.
set -eu
out=${1:-}
case $out in
"") ;;
/*) ;;
*) out=$PWD/$out ;;
esac
cd "$(dirname "$0")"
"${CLANG:-clang-14}" -O2 -g -target bpfel -mcpu=v2 \
	-Wall -Wextra -Werror -nostdinc \
	-ffile-prefix-map="$PWD"=. -fdebug-prefix-map="$PWD"=. -fdebug-compilation-dir=. \
	-c filter.bpf.c -o "${out:=../filter.bpf.o}"
"${LLVM_STRIP:-llvm-strip-14}" -g "$out"
