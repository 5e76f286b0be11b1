//go:build linux

package core

import (
	"context"
	"io"
	"net"
	"slices"
	"strings"
	"testing"

	"trivet/dev/devenv"
	"trivet/internal/auth/provision"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	"trivet/proto/metropolis/logentry"
	"trivet/proto/telepresence/manager"
	"trivet/test/kit/peersim"
)

// A Telepresence client's session and intercept outlive its server.
func TestTelepresenceClient(t *testing.T) {
	c := startCluster(t)
	laptop := startLaptop(t)
	pool := c.dial(provision.ClientsDir, "alice")
	alice := peersim.StartLegacyClient(c.ctx, peersim.LegacyClientConfig{
		Dial: peersim.Shared(pool),
		Info: &manager.ClientInfo{Name: "alice", InstallId: "laptop", Product: "telepresence", Version: "2.20.2", Namespace: devenv.SampleNamespace},
		Target: func(_ context.Context, c peersim.Conn) (io.ReadWriteCloser, error) {
			return net.Dial("tcp", c.To.String())
		},
		Timing: peersim.Timing{Call: timeout},
	})
	defer alice.Close()
	_, _, err := alice.Wait(c.ctx, 0, func(e peersim.Event) bool { return e.Kind == peersim.Ready })
	must(t, err)
	_, err = alice.Intercept(c.ctx, &manager.InterceptSpec{
		Name: "mine", Client: "alice", Namespace: devenv.SampleNamespace, Agent: devenv.SampleName,
		Mechanism: "tcp", TargetHost: laptop.IP.String(), TargetPort: int32(laptop.Port),
	})
	must(t, err)
	c.awaitAnswer("", laptopAnswer)

	c.killAsLeader(slices.Index(c.Addresses, pool.Address()))
	c.awaitAnswer("", laptopAnswer)
	must(t, alice.Remove(c.ctx, "mine"))
	c.awaitAnswer("", devenv.SampleAnswer)
}

// A Metropolis client's stream of log entries outlives its relay.
func TestMetropolisClient(t *testing.T) {
	c := startCluster(t)
	pool := c.dialAsOperator()
	var logs debugsvc.NodeDebugService_GetLogsClient
	// The node's debug process may start after the node is ready.
	c.await("read the node's log", func() error {
		conn, err := pool.DialDebug(c.ctx, nodeName, t.Name())
		if err != nil {
			return err
		}
		t.Cleanup(func() { conn.Close() })
		logs, err = debugsvc.NewNodeDebugServiceClient(conn).GetLogs(c.ctx, &debugapi.GetLogsRequest{
			Dn:          "root",
			Filters:     []*logentry.LogFilter{{Filter: &logentry.LogFilter_WithChildren_{WithChildren: &logentry.LogFilter_WithChildren{}}}},
			BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL,
			StreamMode:  debugapi.GetLogsRequest_STREAM_UNBUFFERED,
		})
		if err == nil {
			_, err = logs.Recv()
		}
		if err != nil {
			conn.Close()
		}
		return err
	})

	c.killAsLeader(c.findRelay())
	// The node logs the name of a new intercept.
	const name = "after-failover"
	c.start(c.NewProcess("intercept", "intercept", devenv.SampleName, "--name", name, "--all", "--port", "9"))
	for {
		entries, err := logs.Recv()
		must(t, err)
		if strings.Contains(entries.String(), name) {
			return
		}
	}
}
