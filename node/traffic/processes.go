//go:build linux

// This file reports the processes of the node's containers through
// Tricorder's ProcessCollector service.
//
// The manager sends container IDs and receives one reply for each, with an empty
// list for a container that has exited.

package traffic

import (
	"context"
	"log/slog"
	"math"
	"strings"

	"github.com/prometheus/procfs"
	"google.golang.org/grpc"

	"trivet/internal/rpc/serverpool"
	"trivet/internal/sys/cgroup"
	"trivet/node/workload"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
)

// A processReporter answers the manager's process requests.
type processReporter struct {
	// Node is this node's name.
	Node   string
	Pool   *serverpool.Pool
	Source workload.Source
	Logger *slog.Logger
}

// Run answers the manager's process queries until ctx is done.
func (t *processReporter) Run(ctx context.Context) {
	t.Pool.RunStream(ctx, "process report", func(ctx context.Context, conn *serverpool.Conn) error {
		stream, err := deployersvc.NewProcessCollectorClient(conn).ReportProcess(ctx)
		if err != nil {
			return err
		}
		return t.Serve(stream)
	})
}

// Serve answers requests on stream and returns the error that ends it.
func (t *processReporter) Serve(stream grpc.BidiStreamingClient[deployer.ProcessWrapper, deployer.ContainerInfo]) error {
	// Recv returns the cause of a failed Send.
	_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_NodeName{NodeName: t.Node}})
	for {
		c, err := stream.Recv()
		if err != nil {
			return err
		}
		list, err := t.listProcesses(c.GetId())
		if err != nil {
			t.Logger.Warn("cannot list container processes", "container", c.GetId(), "err", err)
		}
		_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_Process{
			Process: &deployer.ProcessInfo{ProcList: list, Container: c},
		}})
	}
}

// listProcesses returns the processes of a container, or nil if it has exited.
func (t *processReporter) listProcesses(id string) ([]*deployer.Process, error) {
	pid := t.findMainPID(id)
	if pid == 0 {
		return nil, nil
	}
	_, name, _ := strings.Cut(id, "://")
	pids, err := cgroup.Processes(pid, name)
	if err != nil || len(pids) == 0 {
		return nil, err
	}
	out := make([]*deployer.Process, 0, len(pids))
	for _, pid := range pids {
		// An error means that the process has just exited.
		if started, err := startTime(pid); err == nil {
			out = append(out, &deployer.Process{Id: int32(pid), CreateTime: started})
		}
	}
	return out, nil
}

// findMainPID returns a container's main process, or 0 if it is not running.
func (t *processReporter) findMainPID(id string) int {
	set, _ := t.Source.Get()
	for _, w := range set.Workloads {
		for _, p := range w.Pods {
			for _, c := range p.Containers {
				if c.ID() == id {
					return c.PID()
				}
			}
		}
	}
	return 0
}

// startTime returns the start of a process in Unix milliseconds. The boot time is
// in whole seconds, so the result is the same on every call.
func startTime(pid int) (int64, error) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return 0, err
	}
	stat, err := proc.Stat()
	if err != nil {
		return 0, err
	}
	seconds, err := stat.StartTime()
	return int64(math.Round(seconds * 1000)), err
}
