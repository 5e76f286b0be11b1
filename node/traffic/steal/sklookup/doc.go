// Package sklookup implements steal.Backend with a BPF sk_lookup program, which
// steers TCP connections and UDP datagrams to the node's sockets in the pod's
// network namespace without translating addresses.
//
// # Ownership
//
// The supervisor calls [Attach] and passes [Attachment.Files] to the traffic process,
// which calls [Adopt]. Only the supervisor holds the program's link, so the kernel
// detaches the program if it dies. [Attachment.Handover] and [Resume] carry an
// attachment across an exec.
//
// # Steering
//
// The program steers a lookup only if all of the following hold:
//
//   - The destination matches an armed key.
//   - It is not pod-local: source and destination addresses differ and are not both
//     loopback. A local IPv4 connection to a secondary address counts as pod-local
//     only if it binds that address, as DialApp does.
//   - The [Beat] is fresh. It is compared with the kernel's clock, so its writer must
//     be in the initial time namespace.
//
// The kernel does not run the program for established connections or for the peer of
// a connected UDP socket.
package sklookup
