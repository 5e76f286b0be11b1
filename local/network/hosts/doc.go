// Package hosts makes a cluster's Services reachable by name for every program on this machine.
//
// A [Publisher] gives each Service an address in [hostsfile.Range], listens on its declared
// ports, and has a [hostsfile.Helper] put its names into the hosts file. A connection is then made
// from the pod, to the address that the name resolves to there at that moment.
//
// An address is a hash of the cluster and the name. Sessions therefore agree on it, and can tell
// a name that they share from a name that has a different target in each session. The first session keeps
// such a name until it ends.
package hosts
