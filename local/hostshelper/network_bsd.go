//go:build unix && !linux

package hostshelper

type systemNetwork = aliases
