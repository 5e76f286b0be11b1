//go:build e2e

package conformance

import (
	"context"
	"log"
	"os"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/interop"
	testpb "google.golang.org/grpc/interop/grpc_testing"

	"trivet/test/kit/harness"
)

// interopCommand makes the test binary call runInteropClient. The cases need their own
// process, because they exit on failure.
const interopCommand = "grpc-interop"

func (r route) checkInterop(t *testing.T) {
	server, ln := grpc.NewServer(), r.listen(t)
	testpb.RegisterTestServiceServer(server, interop.NewTestServer())
	go func() { _ = server.Serve(ln) }()
	defer server.Stop()

	self, err := os.Executable()
	must(t, err)
	client := harness.Launch(t, harness.Command{
		Name: interopCommand, Path: self, Args: []string{interopCommand, r.V4.Addr().String(), r.developer}, Net: r.DownstreamNS,
	})
	if code, err := client.Wait(harness.Deadline(t, timeout)); err != nil || code != 0 {
		t.Errorf("client: exit code %d, %v\n%s", code, err, client.Stderr())
	}
}

// runInteropClient runs the 14 cases that need no credentials or load balancer.
func runInteropClient(address, developer string) {
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithNoProxy(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithPerRPCCredentials(fixedMetadata{"x-dev": developer}))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	ctx := context.Background()
	for name, run := range map[string]func(context.Context, testpb.TestServiceClient, ...grpc.CallOption){
		"empty_unary":                 interop.DoEmptyUnaryCall,
		"large_unary":                 interop.DoLargeUnaryCall,
		"client_streaming":            interop.DoClientStreaming,
		"server_streaming":            interop.DoServerStreaming,
		"ping_pong":                   interop.DoPingPong,
		"empty_stream":                interop.DoEmptyStream,
		"timeout_on_sleeping_server":  interop.DoTimeoutOnSleepingServer,
		"cancel_after_begin":          interop.DoCancelAfterBegin,
		"cancel_after_first_response": interop.DoCancelAfterFirstResponse,
		"custom_metadata":             interop.DoCustomMetadata,
		"status_code_and_message":     interop.DoStatusCodeAndMessage,
		"special_status_message":      interop.DoSpecialStatusMessage,
	} {
		log.Print(name)
		run(ctx, testpb.NewTestServiceClient(conn))
	}
	log.Print("unimplemented_method")
	interop.DoUnimplementedMethod(ctx, conn)
	log.Print("unimplemented_service")
	interop.DoUnimplementedService(ctx, testpb.NewUnimplementedServiceClient(conn))
}

// fixedMetadata is added to every call, even if a case replaces the context's metadata.
type fixedMetadata map[string]string

func (m fixedMetadata) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return m, nil
}

func (fixedMetadata) RequireTransportSecurity() bool { return false }
