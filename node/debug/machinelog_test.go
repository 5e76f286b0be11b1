//go:build linux

package debug_test

import (
	"context"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/node/debug"
	"trivet/proto/metropolis/debugapi"
	"trivet/test/kit/wait"
)

func TestLackingLogIsAnError(t *testing.T) {
	for _, tt := range []struct {
		workloadsOnly bool
		dn, want      string
	}{
		{true, "root.kernel", "add --host"},
		{true, "journal.kubelet", "add --host"},
		{false, "journal", "no systemd journal"},
	} {
		logs := debug.NewMachineLogs(t.TempDir(), tt.workloadsOnly)
		if !tt.workloadsOnly {
			logs = logs[1:] // whether the kernel's log can be read depends on the user
		}
		f := newFixture(t, func(c *debug.Config) { c.MachineLogs = logs })
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		for _, l := range logs {
			wg.Go(func() { _ = l.Run(ctx, f.logs) })
		}
		wait.Until(t, "each log has its reason, and nothing else", func() bool { return f.logs.Stats().Entries == len(logs) })
		stream, err := f.client().GetLogs(ctx, &debugapi.GetLogsRequest{Dn: tt.dn, BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL})
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("GetLogs(%s) = %v, want a failure with %q", tt.dn, err, tt.want)
		}
		cancel()
		wg.Wait()
	}
}
