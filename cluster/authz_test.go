//go:build e2e

package cluster_test

import (
	"context"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
	"trivet/test/kit/clustertest"
)

// methods maps the full name of each RPC to whether it streams.
func methods(services map[string]grpc.ServiceInfo) map[string]bool {
	out := make(map[string]bool)
	for name, info := range services {
		for _, m := range info.Methods {
			out["/"+name+"/"+m.Name] = m.IsClientStream || m.IsServerStream
		}
	}
	return out
}

func TestEveryRegisteredRPCHasARule(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	registered := methods(c.Servers[0].Server.Ports().Services())
	if len(registered) < 43 {
		t.Fatalf("only %d RPCs are registered", len(registered))
	}
	for m := range registered {
		rule, ok := rpcroles.Server[m]
		roles := rule.Roles
		if !ok {
			t.Errorf("%s is missing from the authorization table", m)
		} else if len(roles) == 0 {
			t.Errorf("%s allows no role", m)
		}
	}
	for _, m := range slices.Sorted(maps.Keys(rpcroles.Server)) {
		if _, ok := registered[m]; !ok {
			t.Errorf("authorization table lists unregistered RPC %s", m)
		}
	}
}

func TestUnlistedRolesAreDenied(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	ctx := testContext(t)
	registered := methods(c.Servers[0].Server.Ports().Services())
	for _, role := range pki.Roles() {
		name := "x"
		if role == pki.RoleAgent {
			name = "default/Deployment/x/uid"
		}
		conn := c.Conn(c.Servers[0], role, name)
		for m, streaming := range registered {
			allowed := rpcroles.Server[m].Roles
			if slices.Contains(allowed, role) {
				continue
			}
			var err error
			if streaming {
				err = callStream(ctx, conn, m)
			} else {
				err = conn.Invoke(ctx, m, &emptypb.Empty{}, &emptypb.Empty{})
			}
			if errs.Code(err) != codes.PermissionDenied {
				t.Errorf("%s calls %s: %v, want PermissionDenied", role, m, err)
			}
		}
	}
}

func callStream(ctx context.Context, conn *grpc.ClientConn, method string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
	if err != nil {
		return err
	}
	return s.RecvMsg(&emptypb.Empty{})
}

func TestForeignCA(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	foreign := clustertest.Start(t, 1, nil)
	ctx := testContext(t)
	conn := c.ConnWith(c.Servers[0], foreign.Source(pki.RoleOperator, "op"))
	err := conn.Invoke(ctx, "/telepresence.manager.Manager/Version", &emptypb.Empty{}, &emptypb.Empty{})
	if err == nil {
		t.Fatal("certificate from a foreign CA was accepted")
	}
	if !strings.Contains(err.Error(), "does not chain to this cluster's root") {
		t.Errorf("error = %v, want it to name the untrusted root", err)
	}
}
