// Package guest contains tests that need exclusive use of a kernel with all
// tracers. They are skipped unless run by package vm.
package guest
