//go:build linux

package upstreamagent

import (
	"log/slog"
	"net/netip"
	"testing"

	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

func TestNodeFollowsRedirectOnlyToALiveServer(t *testing.T) {
	for name, fail := range map[string]func(*fakemanager.Server){"killed": (*fakemanager.Server).Kill, "hung": (*fakemanager.Server).Hang} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := fakemanager.New(t, 3)
			pool := m.NodePool(slog.New(slog.DiscardHandler))
			first, err := pool.Current(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			near := m.Servers[2]
			if near.Name == first.Server {
				near = m.Servers[1]
			}
			m.Change(func() { m.ClientServer = near.Name })
			id, err := tunnel.NewConnID(tunnel.TCP, netip.MustParseAddrPort("10.0.0.9:40000"), netip.MustParseAddrPort("10.0.0.1:80"))
			if err != nil {
				t.Fatal(err)
			}
			pod := &Pod{Adapter: &Adapter{cfg: Config{Pool: pool}}}
			open := func() (server string) {
				stream, conn, err := pod.connectNearClient(t.Context(), t.Context(), first, upstream.StreamInfo{ConnID: id, SessionID: "agent"}, "")
				if err != nil {
					t.Fatal(err)
				}
				stream.Abort()
				return conn.Server
			}

			wait.Until(t, "a tunnel goes to the client's server", func() bool { return open() == near.Name })
			fail(near)
			if got := open(); got != first.Server {
				t.Errorf("after %s failed, the tunnel went to %s, want %s", near.Name, got, first.Server)
			}
		})
	}
}
