package debug_test

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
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

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/portmux"
	"trivet/node/debug"
	"trivet/node/debug/audit"
	"trivet/node/debug/kubeconfig"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

// readLogs asks for what is there.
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

func TestACertificateSaysWhoMayCall(t *testing.T) {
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
	r := newRig(t, func(c *debug.Config) {
		c.Images = loader(func(context.Context, io.Reader, debug.LoadOptions) (debug.LoadResult, error) {
			return debug.LoadResult{}, nil
		})
	})
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r.serve(tls.NewListener(ln, pki.ServerConfig(source(pki.RoleNode, "node-1"), pki.Policy{ALPN: []string{"h2"}, Roles: pki.Roles()})), r.service.Serve)

	calls := 0
	for _, tt := range []struct {
		role                      pki.Role
		logs, trace, image, grant codes.Code
	}{
		// There are neither a tracer nor a CA: Unavailable is the answer to who may ask.
		{pki.RoleDebug, codes.OK, codes.Unavailable, codes.OK, codes.Unavailable},
		{pki.RoleOperator, codes.PermissionDenied, codes.PermissionDenied, codes.OK, codes.Unavailable},
		{pki.RoleClient, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied},
		{pki.RoleNode, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied, codes.PermissionDenied},
	} {
		conf := pki.ClientConfig(source(tt.role, "dora"), pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleNode}})
		conn, err := grpc.NewClient("passthrough:///"+ln.Addr().String(), grpc.WithTransportCredentials(portmux.ClientCredentials(conf, nil)))
		if err != nil {
			t.Fatal(err)
		}
		client := debugsvc.NewNodeDebugServiceClient(conn)
		if err := readLogs(t.Context(), client); status.Code(err) != tt.logs {
			t.Errorf("%s reads logs: %v", tt.role, err)
		}
		if err := startTrace(t.Context(), client); status.Code(err) != tt.trace {
			t.Errorf("%s traces: %v", tt.role, err)
		}
		if err := send(t.Context(), client, nil); status.Code(err) != tt.image {
			t.Errorf("%s loads an image: %v", tt.role, err)
		}
		if _, err := client.GetDebugKubeconfig(t.Context(), &debugapi.GetDebugKubeconfigRequest{Id: "dora"}); status.Code(err) != tt.grant {
			t.Errorf("%s gets a kubeconfig: %v", tt.role, err)
		}
		if err := describeService(t.Context(), conn); status.Code(err) != tt.image {
			t.Errorf("reflection as %s = %v, want %s", tt.role, err, tt.image)
		}
		conn.Close()
		const records = 2 * 4 // a beginning and an end of each call
		for _, rec := range r.records(calls + records)[calls:] {
			if rec.Who != "spiffe://test/"+string(tt.role)+"/dora" {
				t.Errorf("the audit says that %s called", rec.Who)
			}
		}
		calls += records
	}
}

// afar is a listener whose connections come from another machine.
type afar struct{ net.Listener }

type afarConn struct{ net.Conn }

func (a afar) Accept() (net.Conn, error) {
	c, err := a.Listener.Accept()
	return afarConn{c}, err
}

func (afarConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 99} }

func TestWithoutACertificateOnlyThisMachineMayCall(t *testing.T) {
	t.Parallel()
	r := newRig(t, nil)
	if err := readLogs(t.Context(), r.client()); err != nil {
		t.Errorf("from this machine: %v", err)
	}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r.serve(afar{ln}, r.service.ServeLocal)
	conn, err := grpc.NewClient("passthrough:///"+ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := readLogs(t.Context(), debugsvc.NewNodeDebugServiceClient(conn)); errs.Reason(err) != debug.ReasonNotLocal {
		t.Errorf("from another one: %v", err)
	}
	records := r.records(4)
	if !strings.HasPrefix(records[0].Who, "local 127.0.0.1:") || records[3].Who != "192.0.2.1:99" || records[3].Reason != debug.ReasonNotLocal {
		t.Errorf("the audit says %+v", records)
	}
}

func TestNoKubeconfigWithoutARecordOfIt(t *testing.T) {
	t.Parallel()
	r := newRig(t, func(c *debug.Config) {
		c.Audit = audit.New(filepath.Join(t.TempDir(), "none", "audit.jsonl"), audit.DefaultBytes)
		c.Kubeconfig = kubeconfig.New(kubeconfig.Config{}, time.Now)
	})
	client := r.client()
	_, err := client.GetDebugKubeconfig(t.Context(), &debugapi.GetDebugKubeconfigRequest{Id: "dora"})
	if status.Code(err) != codes.Unavailable || errs.Reason(err) != debug.ReasonAudit {
		t.Errorf("a kubeconfig: %v", err)
	}
	if err := readLogs(t.Context(), client); err != nil {
		t.Errorf("logs, which may tell why: %v", err)
	}
}

func TestTheAuditHasWhatWasRefused(t *testing.T) {
	t.Parallel()
	r := newRig(t, func(c *debug.Config) { c.Kubeconfig = kubeconfig.New(kubeconfig.Config{}, time.Now) })
	_, err := r.client().GetDebugKubeconfig(t.Context(), &debugapi.GetDebugKubeconfigRequest{Id: "dora", Groups: []string{"system:masters"}})
	if errs.Reason(err) != kubeconfig.ReasonForbidden {
		t.Errorf("it was answered by %v", err)
	}
	records := r.records(2)
	begin, end := records[0], records[1]
	if begin.Event != audit.Begin || begin.Code != "" || end.Event != audit.End || begin.Call != end.Call || begin.Call == "" {
		t.Errorf("records %+v", records)
	}
	if end.Method != "GetDebugKubeconfig" || end.Code != "PermissionDenied" || end.Reason != kubeconfig.ReasonForbidden || end.What["id"] != "dora" || end.Took == "" {
		t.Errorf("the end is %+v", end)
	}
}

// TestServeTrustsNoConnectionForWhereItComesFrom: also where something around a
// listener hides that its connections are of TLS.
func TestServeTrustsNoConnectionForWhereItComesFrom(t *testing.T) {
	t.Parallel()
	r := newRig(t, nil)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r.serve(ln, r.service.Serve)
	conn, err := grpc.NewClient("passthrough:///"+ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := readLogs(t.Context(), debugsvc.NewNodeDebugServiceClient(conn)); status.Code(err) != codes.Unavailable {
		t.Errorf("a plain connection: %v", err)
	}
}
