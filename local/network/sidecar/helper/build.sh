#!/bin/sh
# Compiles helper.c to the programs that the Go package embeds. LLVM 14 gives the same
# bytes on every machine.
#
#	build.sh [DIRECTORY]	an absolute path; default: this directory
set -eu
cd "$(dirname "$0")"
for arch in amd64:x86_64 arm64:aarch64; do
	out=${1:-.}/helper-${arch%:*}.bin
	"${CLANG:-clang-14}" -target "${arch#*:}-linux-none" -O2 -Wall -Wextra -Werror \
		-ffreestanding -fno-pic -fno-stack-protector -fno-asynchronous-unwind-tables -fno-unwind-tables \
		-nostdlib -static -fuse-ld=lld -Wl,--build-id=none helper.c -o "$out"
	"${LLVM_STRIP:-llvm-strip-14}" --strip-sections "$out"
	chmod 644 "$out"
done
