// Package network gives local programs the network of a pod.
//
// It holds the code that all network modes share: a [Router] chooses between the pod and this machine, and
// a [Group] owns the forwarded connections. The modes differ in how connections get here:
//
//   - Package sandbox runs commands in Linux namespaces, and package sidecar joins containers to
//     one of its own. Both pass their packets to package netstack.
//   - Package hosts listens on an address for each Service, whose names package hostsfile puts
//     into the system's hosts file.
//   - [StartProxy] serves the programs that honor http_proxy.
package network
