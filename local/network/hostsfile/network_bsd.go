//go:build unix && !linux

package hostsfile

type systemNetwork = aliases
