//go:build linux

// Package disk mounts small file systems that a chaos run can fill.
package disk
