//go:build linux

package node_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	"trivet/proto/metropolis/logentry"
	"trivet/test/kit/metricdoc"
	"trivet/test/kit/peersim"
	"trivet/test/kit/tcptest"
	"trivet/test/kit/wait"
)

// enableDebug enables the debug process and returns a client for it.
func (r *fixture) enableDebug() debugsvc.NodeDebugServiceClient {
	r.t.Helper()
	address := tcptest.ReserveAddr(r.t)
	f, err := os.OpenFile(r.config, os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		r.t.Fatal(err)
	}
	defer f.Close()
	if _, err := fmt.Fprintf(f, "debug: {enabled: true, listen: %q}\n", address); err != nil {
		r.t.Fatal(err)
	}
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: time.Second}), peersim.DecodeLikeDbg())
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { conn.Close() })
	return debugsvc.NewNodeDebugServiceClient(conn)
}

// awaitLog waits for a past or future log entry under dn that contains text.
func (r *fixture) awaitLog(client debugsvc.NodeDebugServiceClient, dn, text string) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), 2*testTimeout)
	defer cancel()
	stream, err := client.GetLogs(ctx, &debugapi.GetLogsRequest{
		Dn: dn, Filters: []*logentry.LogFilter{{Filter: &logentry.LogFilter_WithChildren_{}}},
		BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL, StreamMode: debugapi.GetLogsRequest_STREAM_UNBUFFERED,
	}, grpc.WaitForReady(true))
	if err != nil {
		r.t.Fatal(err)
	}
	for {
		m, err := stream.Recv()
		if err != nil {
			r.t.Fatalf("waiting for %q in %s: %v", text, dn, err)
		}
		for _, e := range append(m.GetBacklogEntries(), m.GetStreamEntries()...) {
			if strings.Contains(e.GetRaw().GetData()+strings.Join(e.GetLeveled().GetLines(), "\n"), text) {
				return
			}
		}
	}
}

func TestDebugServiceCollectsAllLogs(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	client := r.enableDebug()
	r.start()
	r.awaitGreeting("app")
	r.awaitLog(client, "root.supervisor", "node starting")
	r.awaitLog(client, "root.debug", "open to every user")
	r.awaitLog(client, "root.traffic", "")

	pid := r.trafficPID()
	if err := syscall.Kill(pid, syscall.SIGQUIT); err != nil {
		t.Fatal(err)
	}
	r.awaitLog(client, "root.traffic", "SIGQUIT: quit") // the crashed process's stack dump
	r.awaitLog(client, "root.supervisor", "child process failed")
	r.awaitTraffic(pid)
}

func TestDebugCrashDoesNotAffectTraffic(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	client := r.enableDebug()
	r.serveLaptop()
	stop := r.start()
	r.awaitGreeting("app")
	r.intercept()
	r.awaitLog(client, "root.supervisor", "node starting")
	traffic, debug := r.trafficPID(), r.pid("debug")
	kill(t, debug)
	r.expectGreeting(4, "laptop")
	wait.Until(r.t, "debug process restarted", func() bool { pid := r.pid("debug"); return pid != 0 && pid != debug })
	r.awaitLog(client, "root.debug", "open to every user")
	r.expectGreeting(4, "laptop")
	if got := r.trafficPID(); got != traffic {
		t.Errorf("traffic PID changed from %d to %d", traffic, got)
	}
	debug = r.pid("debug")
	if err := stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if !hasExited(debug) {
		t.Error("debug process is still running after the node stopped")
	}
}

func TestDebugMetricsAreDocumented(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	client := r.enableDebug()
	r.start()
	r.awaitLog(client, "root.debug", "open to every user")
	var body string
	wait.Until(r.t, "debug call metrics", func() bool {
		var code int
		code, body = r.admin("/metrics")
		return code == http.StatusOK && strings.Contains(body, "trivet_node_debug_calls_total{")
	})
	exposed, err := metricdoc.Exposed(strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	for name := range exposed {
		if !strings.HasPrefix(name, "trivet_node_debug_") {
			delete(exposed, name)
		}
	}
	documented, err := metricdoc.Documented("../docs/reference/metrics.md", metricdoc.Debug)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range metricdoc.Compare(documented, exposed) {
		t.Error(d)
	}
}
