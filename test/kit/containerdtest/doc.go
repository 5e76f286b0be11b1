//go:build linux

// Package containerdtest runs a private containerd and containers for a test.
//
// The daemon has its own root, state and socket, and runs without CRI or CNI.
// Containers start with only a loopback interface; use package netnstest to connect
// them. Everything is removed when the test ends.
//
//	d := containerdtest.Start(t) // skips without root, containerd or runc
//	c := d.Run(t, containerdtest.Spec{ID: "echo", Labels: map[string]string{"trivet/workload": "echo"}})
//	client := netnstest.New(t)
//	_, end := netnstest.Connect(t, client, c.Net(t))
//	conn, err := netns.Dial(t.Context(), client.NS, "tcp", netip.AddrPortFrom(end.V4, c.Port).String(), nil)
//
// Containers run greeter, a small server that identifies its container. [Image]
// builds other images as Docker or OCI archives.
package containerdtest
