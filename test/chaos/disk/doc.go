//go:build linux

// Package disk mounts small file systems that a chaos run can fill and freeze.
package disk
