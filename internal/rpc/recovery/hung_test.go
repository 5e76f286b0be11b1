package recovery

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
)

func TestHungCallIsDescribed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = time.Hour
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		release := make(chan struct{})
		go func() {
			hang := func(context.Context, any) (any, error) { <-release; return new(int), nil }
			_, _ = interceptUnary(ctx, nil, &grpc.UnaryServerInfo{FullMethod: "/a/Hang"}, hang)
		}()
		time.Sleep(timeout + hungAfter/2)
		if got := DescribeHung(); got != "" {
			t.Errorf("just after a long call: %q, want nothing", got)
		}
		time.Sleep(hungAfter)
		if got := DescribeHung(); !strings.Contains(got, "/a/Hang") {
			t.Errorf("long after it: %q, want its method", got)
		}
		close(release)
		synctest.Wait()
		if got := DescribeHung(); got != "" {
			t.Errorf("after its handler returned: %q, want nothing", got)
		}
	})
}

type endedStream struct{ grpc.ServerStream }

func (endedStream) Context() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}

func TestHungStreamIsDescribed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for method, want := range map[string]bool{"/a/Watch": true, "/a/Tunnel": false} {
			_ = interceptStream(nil, endedStream{}, &grpc.StreamServerInfo{FullMethod: method}, func(any, grpc.ServerStream) error {
				time.Sleep(2 * hungAfter)
				if got := DescribeHung(); strings.Contains(got, method) != want {
					t.Errorf("%s: DescribeHung() = %q", method, got)
				}
				return nil
			})
		}
	})
}
