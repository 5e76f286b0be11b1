//go:build e2e

package rowapi_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"

	"trivet/node/module/rowapi"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func TestUnreadResponsesAreCharged(t *testing.T) {
	needs.Proof(t)
	f, _ := newObserved(t)
	f.Service.OpenReflection()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	// Reflection echoes the host twice, which is far more than a stream's window.
	req := &reflectionv1.ServerReflectionRequest{
		Host: strings.Repeat("h", 250<<10), MessageRequest: new(reflectionv1.ServerReflectionRequest_ListServices),
	}
	leaveUnread := func(conn *grpc.ClientConn) bool {
		stream, err := reflectionv1.NewServerReflectionClient(conn).ServerReflectionInfo(ctx)
		if err != nil {
			t.Fatal(err)
		}
		_, _ = stream.Send(req), stream.CloseSend() // a refused call has no header
		header, _ := stream.Header()
		return header != nil
	}
	var conn *grpc.ClientConn
	for n := 0; ; n++ {
		if n%100 == 0 {
			conn = f.connectWithSmallWindows(t, "hostile")
		}
		if !leaveUnread(conn) {
			break
		}
		if n*2*len(req.Host) > rowapi.MaxTenantBytes {
			t.Fatalf("the node holds %d unread responses", n)
		}
	}
	if _, err := f.api.Describe(t.Context(), new(rowv1.DescribeRequest)); err != nil {
		t.Errorf("call of another tenant: %v", err)
	}
	cancel()
	wait.For(t, time.Minute, "canceled calls give their memory back", func() error {
		_, err := first(rowsvc.NewRowsClient(conn).Watch(t.Context(), &rowv1.WatchRequest{Module: "m"}))
		return err
	})
}
