//go:build e2e

package cluster_test

import (
	"crypto/tls"
	"runtime"
	"testing"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/kit/h2test"
	"trivet/test/kit/wait"
)

// One connection without a grant leaves calls of 4 MB unfinished.
func TestUnfinishedRequestsAreNotBuffered(t *testing.T) {
	f := newFixture(t, 1, func(c *cluster.Config) { c.AllowWithoutPolicies, c.Quotas.CallsPerSecond = false, -1 })
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	before := heap()
	conf := pki.ClientConfig(f.Source(pki.RoleClient, "mallory"), pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleServer}})
	dial := func() *h2test.Peer {
		conn, err := tls.Dial("tcp", f.Servers[0].Address, conf)
		must(t, err)
		return h2test.New(t, conn)
	}
	peer := dial()
	const size, calls = 4_190_000, 40 // enough to tell
	for range calls {
		id := peer.Call(managersvc.Manager_Version_FullMethodName)
		peer.Send(id, h2test.Prefix(size))
		// This much fits in the stream's window.
		for range 63 {
			if !peer.HasEnded(id) {
				peer.Send(id, make([]byte, 16<<10))
			}
		}
	}
	peer.Sync()
	if grown := heap() - before; grown > 16<<20 {
		t.Fatalf("the server holds %d MiB", grown>>20)
	}
	peer = dial()
	peer.Send(peer.Call(managersvc.Manager_Version_FullMethodName), h2test.Prefix(size))
	wait.Until(t, "a refusal before the body", func() bool { return peer.HasEnded(1) })
	if got, want := peer.Status(1), "the request has 4190000 bytes, limit is 131072"; got != want {
		t.Errorf("status = %q, want %q", got, want)
	}
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
}
