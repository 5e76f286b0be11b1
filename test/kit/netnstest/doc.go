//go:build linux

// Package netnstest creates network namespaces connected by dual-stack veth pairs.
//
// Resources are removed when the test ends. Namespaces are named trivet-PID-N, and
// those left by a killed process are removed by the next run. Each link uses
// 10.77.X.0/24 and fd77:X::/64 with a machine-wide unique X, so concurrent tests do
// not collide.
//
//	netnstest.Require(t)
//	client, pod := netnstest.New(t), netnstest.New(t)
//	_, end := netnstest.Connect(t, client, pod)
//	ln, err := netns.Listen(t.Context(), pod.NS, "tcp", ":8080")
//	conn, err := netns.Dial(t.Context(), client.NS, "tcp", end.V4.String()+":8080", nil)
package netnstest
