// Package netstack is the network of a Linux network namespace whose only interface is a
// TUN device. A [Device] sets up the kernel's side. A [Stack] is the other side: gVisor's
// TCP/IP stack, which turns the packets into connections and answers DNS queries.
//
// The package works on every system, because the namespace may belong to another kernel,
// such as that of a container engine's virtual machine. It therefore encodes its own
// netlink messages, for a little-endian kernel.
package netstack
