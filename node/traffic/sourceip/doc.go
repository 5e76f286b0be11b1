// Package sourceip lets an app see who its visitors are, although it is we who
// connect to it.
//
// A connection that was stolen and is passed on ends at a socket of ours, and the
// app's socket is connected to another one. Names has the kernel answer the app's
// accept and getpeername with the visitor's address and port: two BPF programs on
// the cgroup that the app's listener belongs to, which know our connections by both
// their ends. All else that tells a peer's address (ss, /proc/net/tcp, firewall
// rules in the pod) shows the pod's own.
//
// It cannot be done for an app in the root of the cgroup hierarchy (version 2),
// where the programs would run for every process of the machine, nor where the
// kernel or another program's attachment does not allow it. Dial then returns a
// *Hidden, and the caller connects by itself.
//
// # Concurrency and failure
//
// Names may be used from any goroutine. Everything in the kernel belongs to it and
// goes with the process: connections of a dead process have ended, too.
//
// # Example
//
//	names, err := visitor.New(ns)
//	conn, err := names.Dial(ctx, app, from)
//	if hidden := (*visitor.Hidden)(nil); errors.As(err, &hidden) {
//		conn, err = net.Dial("tcp", app.String())
//	}
package sourceip
