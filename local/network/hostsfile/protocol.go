package hostsfile

import (
	"net/netip"
)

const (
	// command is the first argument of the helper. The second says how to reach the session, and
	// the remaining arguments are the fields of a [Policy].
	command = "hosts-helper"
	// maxRequest bounds a request, in bytes.
	maxRequest = 8 << 20
)

func encodePolicy(p Policy) []string { return append([]string{p.Namespace}, p.Names...) }

// A Port is where programs expect a Service.
type Port struct {
	Network string // tcp or udp
	Addr    netip.AddrPort
}

// A Redirect leads a Port to another port of its address.
type Redirect struct {
	From Port
	To   uint16
}

// A State is all that a session adds to the machine.
type State struct {
	Records   []Record
	Redirects []Redirect
}

// A Cause says why a name is not in the hosts file.
type Cause string

// The causes.
const (
	// CauseReserved is for a name that is invalid, or not a cluster's to claim.
	CauseReserved Cause = "reserved"
	// CauseDefined is for the machine's own name, and for names that the hosts file defines outside the block.
	CauseDefined Cause = "defined"
	// CauseTaken is for a name that an earlier session has given another address.
	CauseTaken Cause = "taken"
)

// A request is a line of JSON with at most one field. An empty one asks the helper to repair
// the entries that other programs have removed.
type request struct {
	// Prepare makes addresses available for binding.
	Prepare []netip.Addr `json:",omitzero"`
	// Bind is the address for the socket that comes with the request.
	Bind *netip.AddrPort `json:",omitempty"`
	// Publish replaces the session's state.
	Publish *State `json:",omitempty"`
}

// A reply answers a request. The helper also sends one when it has started, and when it has
// cleaned up.
type reply struct {
	Error string `json:",omitempty"`
	// InUse is set if Bind has failed because of another socket.
	InUse bool `json:",omitempty"`
	// NoRedirects is, in the first reply on Linux, why nftables cannot be used.
	NoRedirects string `json:",omitempty"`
	// Refused has the names of the current state that are not in the hosts file.
	Refused map[string]Cause `json:",omitempty"`
}
