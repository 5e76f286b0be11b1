//go:build linux

package rowapi_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"

	"trivet/internal/auth/pki"
	"trivet/node/module/rowapi"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/test/kit/errtest"
	"trivet/tunnel/carrier"
	"trivet/tunnel/streamrpc"
)

// connectWithSmallWindows returns an observer's connection that takes 64 KiB of each stream.
func (f *fixture) connectWithSmallWindows(t *testing.T, name string) *grpc.ClientConn {
	client := carrier.NewClient(f.configureCarrier(t, pki.RoleClient, name))
	t.Cleanup(func() { client.Close() })
	conn, err := grpc.NewClient("passthrough:///a", grpc.WithTransportCredentials(streamrpc.Credentials()),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return client.Open(ctx, &carrierv1.Open{Target: &carrierv1.Open_Grpc{Grpc: new(carrierv1.Grpc)}})
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func TestObserversCannotUseReflection(t *testing.T) {
	f, _ := newObserved(t)
	for role, allowed := range map[pki.Role]bool{pki.RoleClient: false, pki.RoleOperator: true} {
		stream, err := reflectionv1.NewServerReflectionClient(f.connect(t, role, "user")).ServerReflectionInfo(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_ = stream.CloseSend() // Recv reports the outcome
		if _, err := stream.Recv(); (err == io.EOF) != allowed {
			t.Errorf("reflection as %v: %v", role, err)
		}
	}
}

// A dynamic window is measured with a ping after data, whose answer the client can delay.
func TestWindowsAreStatic(t *testing.T) {
	f, _ := newObserved(t)
	client := carrier.NewClient(f.configureCarrier(t, pki.RoleClient, "hostile"))
	defer client.Close()
	conn, err := client.Open(t.Context(), &carrierv1.Open{Target: &carrierv1.Open_Grpc{Grpc: new(carrierv1.Grpc)}})
	if err != nil {
		t.Fatal(err)
	}
	_, _ = io.WriteString(conn, http2.ClientPreface) // ReadFrame reports failures
	frames := http2.NewFramer(conn, conn)
	_, _, _ = frames.WriteSettings(), frames.WriteData(1, false, make([]byte, 1025)), frames.WritePing(false, [8]byte{})
	for {
		frame, err := frames.ReadFrame()
		if err != nil {
			t.Fatal(err)
		}
		if ping, ok := frame.(*http2.PingFrame); ok {
			if !ping.IsAck() {
				t.Error("the node measures the connection in order to grow its windows")
			}
			return
		}
	}
}

func TestNewcomerDisplacesLargestTenant(t *testing.T) {
	f, _ := newObserved(t)
	ended := make(chan error, 100)
	for tenant := range 8 {
		for n := range rowapi.MaxTenantSlots {
			api := f.dialAs(t, pki.RoleClient, fmt.Sprint("user-", tenant))
			stream, err := api.Watch(t.Context(), &rowv1.WatchRequest{Module: "m"})
			_, err = first(stream, err)
			// An equal share has room for four.
			if err != nil && (n < 3 || !errtest.Is(err, "RESOURCE_EXHAUSTED: their share")) {
				t.Fatalf("watch %d of tenant %d: %v", n, tenant, err)
			}
			if err != nil {
				break
			}
			go func() {
				for err == nil {
					_, err = stream.Recv()
				}
				ended <- err
			}()
		}
	}
	if err := <-ended; !strings.Contains(err.Error(), "their share") {
		t.Errorf("displaced watch: %v", err)
	}
}

func TestRequestsAreBounded(t *testing.T) {
	f, _ := newObserved(t)
	for want, req := range map[string]*rowv1.ScanRequest{
		"too many elements":      {Conditions: where("namespace", "=", make([]string, 128_000)...)},
		"more than 32000 values": {Conditions: where("namespace", "=", make([]string, 32_001)...)},
		"xxx...":                 {Columns: []string{strings.Repeat("x", 200_000)}},
	} {
		req.Module = "m"
		if _, _, err := f.scan(t, req); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Scan() = %.200v, want %q", err, want)
		}
	}
}

func TestTypedRowsComeInSmallMessages(t *testing.T) {
	f := newFixture(t)
	m := f.Start("m", "n:uint")
	const rows = 5000
	for n := range rows {
		m.Add(1, n)
	}
	stream, err := f.api.Scan(t.Context(), &rowv1.ScanRequest{Module: "m"})
	if err != nil {
		t.Fatal(err)
	}
	for n := uint64(0); n < rows; {
		resp, err := stream.Recv()
		if got := len(resp.GetBlock().GetRows()); err != nil || got > 2048 {
			t.Fatalf("Recv() = %d rows, %v", got, err)
		}
		for _, row := range resp.GetBlock().GetRows() {
			if got := row.GetValues()[1].GetUnsigned(); got != n {
				t.Fatalf("row %d has the value %d", n, got)
			}
			n++
		}
	}
}
