//go:build linux

package debug_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"

	"trivet/internal/auth/pki"
	"trivet/node/debug"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	"trivet/test/kit/errtest"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
	"trivet/tunnel/streamrpc"
)

// readLogs requests the backlog and returns the call's status.
func readLogs(ctx context.Context, client debugsvc.NodeDebugServiceClient) error {
	stream, err := client.GetLogs(ctx, &debugapi.GetLogsRequest{BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL})
	if err != nil {
		return err
	}
	if _, err := stream.Recv(); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// describeService looks up the debug service through server reflection.
func describeService(ctx context.Context, conn *grpc.ClientConn) error {
	stream, err := reflectionpb.NewServerReflectionClient(conn).ServerReflectionInfo(ctx)
	if err != nil {
		return err
	}
	// If Send fails, Recv returns the status.
	_ = stream.Send(&reflectionpb.ServerReflectionRequest{
		MessageRequest: &reflectionpb.ServerReflectionRequest_FileContainingSymbol{
			FileContainingSymbol: debugsvc.NodeDebugService_ServiceDesc.ServiceName,
		},
	})
	resp, err := stream.Recv()
	if e := resp.GetErrorResponse(); e != nil {
		return errors.New(e.GetErrorMessage())
	}
	return err
}

func startTrace(ctx context.Context, client debugsvc.NodeDebugServiceClient) error {
	stream, err := client.Trace(ctx, &debugapi.TraceRequest{Tracer: "function"})
	if err != nil {
		return err
	}
	_, err = drain(stream)
	return err
}

func TestAuthorizationByRole(t *testing.T) {
	t.Parallel()
	ca, err := pki.InitCA(filepath.Join(t.TempDir(), "ca"), "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	source := func(role pki.Role, name string) *pki.Source {
		b, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}}, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		return pki.NewSource(b)
	}
	f := newFixture(t, func(c *debug.Config) {
		c.Images = loaderFunc(func(context.Context, io.Reader, string) ([]string, error) {
			return nil, nil
		})
	})
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f.serve(streamrpc.NewListener(ln, source(pki.RoleNode, "node-1"), pki.Roles(), slog.New(slog.DiscardHandler)), f.service.Serve)

	calls := 0
	for _, tt := range []struct {
		role                      pki.Role
		logs, trace, image, grant codes.Code
	}{
		// No tracer or CA is configured, so authorized callers get Unavailable.
		{pki.RoleDebug, codes.OK, codes.Unavailable, codes.PermissionDenied, codes.PermissionDenied},
		{pki.RoleOperator, codes.PermissionDenied, codes.PermissionDenied, codes.OK, codes.Unavailable},
		{pki.RoleViewer, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied},
		{pki.RoleClient, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied},
		{pki.RoleNode, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied},
	} {
		conn, err := streamrpc.NewClient("node-1", carrier.ClientConfig{
			Config: carrier.Config{
				TLS:    pki.ClientConfig(source(tt.role, "dora"), pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleNode}}),
				Budget: &flow.Budget{Bytes: 1 << 20}, Logger: slog.New(slog.DiscardHandler),
			},
			Dial: func(ctx context.Context, _ int) (net.Conn, string, error) {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", ln.Addr().String())
				return conn, "direct", err
			},
		})
		if err != nil {
			t.Fatal(err)
		}
		client := debugsvc.NewNodeDebugServiceClient(conn)
		if err := readLogs(t.Context(), client); status.Code(err) != tt.logs {
			t.Errorf("GetLogs() as %s: unexpected result %v", tt.role, err)
		}
		if err := startTrace(t.Context(), client); status.Code(err) != tt.trace {
			t.Errorf("Trace() as %s: unexpected result %v", tt.role, err)
		}
		if err := uploadImage(t.Context(), client, nil); status.Code(err) != tt.image {
			t.Errorf("LoadImage() as %s: unexpected result %v", tt.role, err)
		}
		if _, err := client.GetDebugKubeconfig(t.Context(), &debugapi.GetDebugKubeconfigRequest{Id: "dora"}); status.Code(err) != tt.grant {
			t.Errorf("GetDebugKubeconfig() as %s: unexpected result %v", tt.role, err)
		}
		if err := describeService(t.Context(), conn); (err == nil) != (tt.logs == codes.OK || tt.image == codes.OK) {
			t.Errorf("reflection as %s: unexpected result %v", tt.role, err)
		}
		conn.Close()
		const records = 2 * 4 // two records for each of four calls
		for _, rec := range f.auditRecords(calls + records)[calls:] {
			if rec.Caller != "spiffe://test/"+string(tt.role)+"/dora" {
				t.Errorf("audited caller = %s, want the certificate's identity", rec.Caller)
			}
		}
		calls += records
	}
}

// remoteListener makes its connections appear to come from another machine.
type remoteListener struct{ net.Listener }

type remoteConn struct{ net.Conn }

func (a remoteListener) Accept() (net.Conn, error) {
	c, err := a.Listener.Accept()
	return remoteConn{c}, err
}

func (remoteConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 99} }

func TestServeLocalRejectsRemoteCallers(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	if err := readLogs(t.Context(), f.client()); err != nil {
		t.Errorf("local GetLogs() = %v, want nil", err)
	}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f.serve(remoteListener{ln}, f.service.ServeLocal)
	conn, err := grpc.NewClient("passthrough:///"+ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := readLogs(t.Context(), debugsvc.NewNodeDebugServiceClient(conn)); !errtest.Is(err, "UNAUTHENTICATED: presented no certificate") {
		t.Errorf("remote GetLogs() = %v, want UNAUTHENTICATED: presented no certificate", err)
	}
	records := f.auditRecords(4)
	if !strings.HasPrefix(records[0].Caller, "local 127.0.0.1:") || records[3].Caller != "192.0.2.1:99" ||
		!strings.Contains(records[3].Message, "presented no certificate") {
		t.Errorf("unexpected audit record: %+v", records)
	}
}

func TestCallsRequireAudit(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(c *debug.Config) {
		c.Audit = debug.NewCallLog(filepath.Join(t.TempDir(), "none", "audit.jsonl"), debug.DefaultCallLogBytes, slog.New(slog.DiscardHandler))
		c.Kubeconfig = debug.NewKubeconfigIssuer(debug.KubeconfigSettings{}, time.Now)
	})
	client := f.client()
	_, err := client.GetDebugKubeconfig(t.Context(), &debugapi.GetDebugKubeconfigRequest{Id: "dora"})
	if !errtest.Is(err, "UNAVAILABLE: cannot be audited") {
		t.Errorf("GetDebugKubeconfig() = %v, want UNAVAILABLE: cannot be audited", err)
	}
	if err := readLogs(t.Context(), client); !errtest.Is(err, "UNAVAILABLE: cannot be audited") {
		t.Errorf("GetLogs() = %v, want UNAVAILABLE: cannot be audited", err)
	}
}

func TestDeniedCallIsAudited(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(c *debug.Config) { c.Kubeconfig = debug.NewKubeconfigIssuer(debug.KubeconfigSettings{}, time.Now) })
	_, err := f.client().GetDebugKubeconfig(t.Context(), &debugapi.GetDebugKubeconfigRequest{Id: "dora", Groups: []string{"system:masters"}})
	if !errtest.Is(err, "PERMISSION_DENIED: built-in privileges") {
		t.Errorf("GetDebugKubeconfig() = %v, want ReasonForbidden", err)
	}
	records := f.auditRecords(2)
	begin, end := records[0], records[1]
	if begin.Event != debug.CallBegin || begin.Code != "" || end.Event != debug.CallEnd || begin.Call != end.Call || begin.Call == "" {
		t.Errorf("records = %+v, want a matching begin and end", records)
	}
	if end.Method != "GetDebugKubeconfig" || end.Code != "PermissionDenied" || !strings.Contains(end.Message, "built-in privileges") ||
		end.Details["id"] != "dora" || end.Duration == "" {
		t.Errorf("end record = %+v, want the denial", end)
	}
}

// Serve must not fall back to trusting loopback if a listener wrapper hides the
// carrier stream.
func TestServeRejectsPlaintext(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f.serve(ln, f.service.Serve)
	conn, err := grpc.NewClient("passthrough:///"+ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := readLogs(t.Context(), debugsvc.NewNodeDebugServiceClient(conn)); status.Code(err) != codes.Unavailable {
		t.Errorf("plaintext GetLogs() = %v, want Unavailable", err)
	}
}
