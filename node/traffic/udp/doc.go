// Package udp receives the UDP datagrams that were stolen in a pod, tells
// their visitors apart and answers in the pod's name.
//
// # Two sockets in the pod
//
// One unconnected socket (Bind) takes the datagrams of all ports and visitors:
// package steal has the kernel steer them there. It shows for each where it came
// from and which address and port it was sent to. The answer has to come from
// that same address and port, which belong to the app's own socket and so cannot
// be bound a second time. It leaves through a raw socket: the UDP header is
// written here, the kernel writes the IP header, chooses the way and cuts what is
// too long for it into fragments.
//
// # Flows
//
// Flows turns datagrams into connections: a Flow is what one visitor sends to one
// address, as a net.Conn whose Reads and Writes are one datagram each. What has no
// room, in the table, in a flow's queue or in that of all flows, is dropped and
// counted, as a network would.
//
// # Ownership and concurrency
//
// A Socket owns its descriptors; closing it ends a Receive that waits. One
// goroutine calls Flows.Next, which never waits for a flow; everything else may
// be called from any goroutine. Nothing here has a goroutine of its own.
//
// # Example
//
//	socket, err := datagram.Adopt(file, ns)
//	err = socket.Open() // from now on it can answer
//	flows := datagram.NewFlows(socket, datagram.Limits{}, new(datagram.Counters))
//	for {
//		flow, err := flows.Next()
//		if flow != nil {
//			go serve(flow) // flow.LocalAddr is what the visitor sent to
//		}
//	}
package udp
