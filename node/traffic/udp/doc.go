//go:build linux

// Package udp receives a pod's stolen UDP datagrams, groups them into flows, and
// replies from the pod's address.
//
// One unconnected socket ([Bind]) receives the datagrams for all intercepted ports,
// with their original destination. Replies must come from that destination, which
// the application has already bound, so they leave through a raw socket: this
// package writes the UDP header, and the kernel adds the IP header, routes and
// fragments.
//
// [Flows] presents each pair of source and destination as a net.Conn. Datagrams
// that exceed the [Limits] are dropped and counted.
//
// The package starts no goroutines. Only one goroutine may call Flows.Next; other
// methods are safe for concurrent use.
package udp
