//go:build linux

// Package vm runs tests that need every kernel tracer. It boots a Debian kernel
// under emulation, so it depends on neither the host's kernel nor KVM.
//
// TestVirtualMachine builds the test binaries of the packages listed in guests,
// runs them in a single boot, and reports their tests as subtests. Tests that only
// work in the VM belong in package guest.
//
// It requires qemu-system-x86 and downloads the kernel package (27 MB) once with
// apt-get into the user's cache directory. Set TRIVET_VM_KERNEL to use another
// kernel, and TRIVET_VM_RUN to select tests as with -run.
package vm
