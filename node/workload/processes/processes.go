// Package processes tells the manager which processes the containers of this node have, by the
// published contract tricorder.deployer.servicepb.
//
// The manager names containers, and every one of them is answered: one that is gone has no
// processes. Where a container's processes are follows from the one that its engine has started, so
// that nothing is searched for.
package processes

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/cgroup"
	"trivet/node/control"
	"trivet/node/workload"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
)

// retryMin and retryMax are the wait before the manager is told again.
const retryMin, retryMax = 100 * time.Millisecond, 10 * time.Second

// Teller tells the manager.
type Teller struct {
	// Node is this node's name.
	Node   string
	Pool   *control.Pool
	Source workload.Source
	Logger *slog.Logger
}

// Run tells until ctx ends, whichever server is there.
func (t *Teller) Run(ctx context.Context) {
	backoff := control.Backoff{Min: retryMin, Max: retryMax}
	for ctx.Err() == nil {
		began := time.Now()
		err := t.connect(ctx)
		if ctx.Err() != nil {
			return
		}
		if time.Since(began) > retryMax {
			backoff.Reset()
		}
		t.Logger.Debug("nobody asks for processes", "err", control.Describe(err))
		if backoff.Wait(ctx) != nil {
			return
		}
	}
}

func (t *Teller) connect(ctx context.Context) error {
	conn, err := t.Pool.Current().Control()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := deployersvc.NewProcessCollectorClient(conn).ReportProcess(ctx)
	if err != nil {
		return err
	}
	return t.Serve(stream)
}

// Serve answers on a stream until that ends, which is the error.
func (t *Teller) Serve(stream grpc.BidiStreamingClient[deployer.ProcessWrapper, deployer.ContainerInfo]) error {
	// Why sending fails is what receiving returns.
	_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_NodeName{NodeName: t.Node}})
	for {
		c, err := stream.Recv()
		if err != nil {
			return err
		}
		list, err := t.of(c.GetId())
		if err != nil {
			t.Logger.Warn("the processes of a container are not known", "container", c.GetId(), "err", err)
		}
		_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_Process{
			Process: &deployer.ProcessInfo{ProcList: list, Container: c},
		}})
	}
}

// of returns the processes of a container; none: it is gone.
func (t *Teller) of(id string) ([]*deployer.Process, error) {
	pid := t.find(id)
	if pid == 0 {
		return nil, nil
	}
	_, name, _ := strings.Cut(id, "://")
	pids, err := cgroup.Processes(pid, name)
	if err != nil || len(pids) == 0 {
		return nil, err
	}
	booted, err := bootTime()
	if err != nil {
		return nil, err
	}
	out := make([]*deployer.Process, 0, len(pids))
	for _, pid := range pids {
		if after, ok := startOf(pid); ok {
			out = append(out, &deployer.Process{Id: int32(pid), CreateTime: (booted + after).Milliseconds()})
		}
	}
	return out, nil
}

// find returns the process that a container was started with; 0: none runs.
func (t *Teller) find(id string) int {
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

// tick is the unit of times in /proc/PID/stat, on all architectures that trivet is made for.
const tick = 10 * time.Millisecond

// startOf returns how long after the machine a process has started; false: it is gone.
func startOf(pid int) (time.Duration, bool) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, false
	}
	// The name, in parentheses, may have anything in it. starttime is the 20th field behind it.
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
	if len(fields) < 20 {
		return 0, false
	}
	ticks, err := strconv.ParseInt(string(fields[19]), 10, 64)
	return time.Duration(ticks) * tick, err == nil
}

// bootTime is when the machine has started, since 1970, in whole seconds: the same for every question,
// so that a process keeps its time.
func bootTime() (time.Duration, error) {
	stat, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0, err
	}
	_, line, _ := bytes.Cut(stat, []byte("\nbtime "))
	line, _, _ = bytes.Cut(line, []byte("\n"))
	seconds, err := strconv.ParseInt(string(line), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("find out when the machine has started: %w", err)
	}
	return time.Duration(seconds) * time.Second, nil
}
