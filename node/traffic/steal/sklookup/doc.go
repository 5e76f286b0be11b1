//go:build linux

// Package sklookup implements steal.Backend with a BPF sk_lookup program, which
// steers TCP connections and UDP datagrams to the node's sockets in the pod's
// network namespace without translating addresses.
//
// # Ownership
//
// The supervisor calls [Attach] and passes [Attachment.Files] to the traffic process,
// which calls [Adopt]. Only the supervisor holds the program's link, so the kernel
// detaches the program if the supervisor dies. [Attachment.Handover] and [Resume] carry
// an attachment to the next supervisor.
//
// # Steering
//
// The program steers a lookup only if all of the following hold:
//
//   - The destination matches an armed key.
//   - It is not exempt. TCP connections are exempt if they are listed in
//     [Backend.Exemptions], as those of DialApp are. Datagrams are exempt if source
//     and destination addresses are equal or both loopback.
//   - The [Beat] is fresh. It is compared with the kernel's clock, so its writer must
//     be in the initial time namespace.
//
// The kernel does not run the program for established connections or for the peer of
// a connected UDP socket.
package sklookup
