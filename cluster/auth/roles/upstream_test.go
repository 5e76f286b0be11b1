package roles

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/errs"
	"trivet/proto/tricorder/deployersvc"
)

func TestUpstreamAuthenticationOnKubernetes(t *testing.T) {
	g := NewUpstreamGuard(&Confinement{Clients: true, Agents: true}, "test", nil)
	g.ReviewToken = func(_ context.Context, token string) (authenticationv1.UserInfo, error) {
		if token != "valid" {
			return authenticationv1.UserInfo{}, errs.New(codes.Unauthenticated, ReasonNoIdentity, "rejected")
		}
		return authenticationv1.UserInfo{Username: "alice"}, nil
	}
	for _, c := range []struct {
		from, rpc, header string
		requireToken      bool
		want              string // the caller's name, or empty if it is rejected
		wantClient        bool
	}{
		{from: "127.0.0.1", rpc: "ArriveAsClient", want: "upstream:127.0.0.1", wantClient: true},
		{from: "::1", rpc: "ArriveAsClient", want: "upstream:::1", wantClient: true},
		{from: "127.0.0.6", rpc: "ArriveAsClient"},
		{from: "10.0.0.7", rpc: "WatchClusterInfo"},
		{from: "10.0.0.7", rpc: "Tunnel", want: "upstream:10.0.0.7"},
		{from: "127.0.0.1", rpc: "ArriveAsClient", requireToken: true},
		{from: "127.0.0.1", rpc: "Tunnel", requireToken: true, want: "upstream:127.0.0.1"},
		{from: "10.0.0.7", rpc: "ArriveAsClient", header: "bearer valid", requireToken: true, want: "k8s:alice", wantClient: true},
		{from: "127.0.0.1", rpc: "ArriveAsClient", header: "Bearer forged"},
		{from: "127.0.0.1", rpc: "ArriveAsClient", header: "Bearer "},
		{from: "127.0.0.1", rpc: "ArriveAsClient", header: "Basic valid"},
	} {
		g.RequireToken = c.requireToken
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.ParseIP(c.from)}})
		if c.header != "" {
			ctx = metadata.NewIncomingContext(ctx, metadata.Pairs("authorization", c.header))
		}
		switch ctx, err := g.authorize(ctx, mgrSvc+c.rpc); {
		case err != nil:
			if c.want != "" || errs.Code(err) != codes.Unauthenticated {
				t.Errorf("%+v: %v", c, err)
			}
		case Caller(ctx).Name != c.want || MayBeClient(ctx) != c.wantClient || Confined(ctx) == nil:
			t.Errorf("%+v: caller = %s, MayBeClient = %v", c, Caller(ctx), MayBeClient(ctx))
		}
	}
}

func TestTricorderDoesNotExposeTheManager(t *testing.T) {
	for _, tt := range []struct {
		from, method   string
		sidecars, want bool
	}{
		{from: "10.0.0.7", method: deployersvc.ModuleDeployer_DeployModule_FullMethodName, want: true},
		{from: "10.0.0.7", method: mgrSvc + "GetClientConfig"},
		{from: "10.0.0.7", method: mgrSvc + "ArriveAsClient"},
		{from: "10.0.0.7", method: mgrSvc + "GetClientConfig", sidecars: true, want: true},
		{from: "127.0.0.1", method: mgrSvc + "ArriveAsClient", want: true},
	} {
		g := NewUpstreamGuard(&Confinement{Clients: true, Agents: tt.sidecars, Modules: true}, "test", nil)
		g.ReviewToken = func(context.Context, string) (authenticationv1.UserInfo, error) {
			return authenticationv1.UserInfo{Username: "alice"}, nil
		}
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.ParseIP(tt.from)}})
		ctx = metadata.NewIncomingContext(ctx, metadata.Pairs("authorization", "Bearer valid"))
		if _, err := g.authorize(ctx, tt.method); (err == nil) != tt.want {
			t.Errorf("%+v: authorize() = %v", tt, err)
		}
	}
}
