//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/dev/devenv"
)

const (
	// nodeMillicores is the CPU that the chart requests for a node.
	nodeMillicores = 400
	// bystanderRate is in requests per second, each on a new connection.
	bystanderRate = 500
	// neighbourLoops is the number of busy loops for each CPU.
	neighbourLoops = 4

	metricAddedP99 = "p99 added"
)

// neighbourSuite measures callers that match no filter, while another pod uses all the CPU that it can get.
func neighbourSuite(window time.Duration) tunnelSuite {
	return tunnelSuite{
		name: "neighbour", nginx: true, filtered: true, programs: []string{"nginx"}, maxRounds: 3,
		metrics: []column{{metricP99, "ms"}, {metricAddedP99, "ms"}, {roleNode.metric(metricCPUPerRequest), "us"}, {metricFallback, ""}},
		cases: []tunnelCase{
			{"busy neighbour", sendBesideNeighbour(window), []targetSpec{atMost(metricAddedP99, 50), atMost(metricFallback, 0)}},
		},
	}
}

func sendBesideNeighbour(window time.Duration) tunnelLoad {
	return func(ctx context.Context, t *testbed) (_ measurement, err error) {
		// As on a full node, the neighbour has requested all the rest.
		stop, err := startNeighbour(1000*runtime.NumCPU() - nodeMillicores)
		if err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, stop()) }()
		tree, err := processTree(t.pids[roleNode]...)
		if err != nil {
			return nil, err
		}
		var pids []int
		for _, p := range tree {
			pids = append(pids, p.PID)
		}
		release, err := requestCPU(nodeMillicores, pids)
		if err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, release()) }()

		direct, directErr := t.sendAtRate(ctx, t.local, nginxAnswer, window)
		before, beforeErr := t.usage()
		through, throughErr := t.sendAtRate(ctx, t.entry, devenv.SampleAnswer, window)
		after, afterErr := t.usage()
		if err := errors.Join(directErr, beforeErr, throughErr, afterErr); err != nil {
			return nil, err
		}
		cpu := after[roleNode].cpu - before[roleNode].cpu
		m := measurement{
			metricP99: percentile(through, 99), metricAddedP99: percentile(through, 99) - percentile(direct, 99),
			roleNode.metric(metricCPUPerRequest): float64(cpu.Microseconds()) / float64(len(through)), metricFallback: 0,
		}
		if t.sendOnce(t.entry, matchedDeveloper, devenv.SampleAnswer) == nil {
			m[metricFallback] = 1 // the node has failed open
		}
		return m, nil
	}
}

// sendAtRate returns the milliseconds from when each request was due until its response.
func (t *testbed) sendAtRate(ctx context.Context, address, answer string, d time.Duration) ([]float64, error) {
	latencies := make([]float64, int(d.Seconds()*bystanderRate))
	var g errgroup.Group
	start := time.Now()
	for i := range latencies {
		due := start.Add(time.Duration(i) * time.Second / bystanderRate)
		if err := sleep(ctx, time.Until(due)); err != nil {
			return nil, errors.Join(err, g.Wait())
		}
		g.Go(func() error {
			err := t.sendOnce(address, otherDeveloper, answer)
			latencies[i] = time.Since(due).Seconds() * 1e3
			return err
		})
	}
	return latencies, g.Wait()
}

func (t *testbed) sendOnce(address, developer, answer string) error {
	conn, err := t.cluster.dial(address)
	if err != nil {
		return err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(answerTimeout))
	return newHTTPCaller(conn, answer)(developer)
}

// startNeighbour starts busy loops with a request for CPU.
func startNeighbour(millicores int) (stop func() error, err error) {
	var loops []*exec.Cmd
	kill := func() {
		for _, loop := range loops {
			_, _ = loop.Process.Kill(), loop.Wait()
		}
	}
	var pids []int
	for range neighbourLoops * runtime.NumCPU() {
		loop := exec.Command("sh", "-c", "while :; do :; done")
		loop.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		if err := loop.Start(); err != nil {
			kill()
			return nil, fmt.Errorf("start a busy loop: %w", err)
		}
		loops, pids = append(loops, loop), append(pids, loop.Process.Pid)
	}
	release, err := requestCPU(millicores, pids)
	if err != nil {
		kill()
		return nil, err
	}
	return func() error {
		defer kill()
		return release()
	}, nil
}

// requestCPU moves processes to a cgroup with the weight that the kubelet gives to a request.
// release moves them to the root cgroup, and removes the other.
func requestCPU(millicores int, pids []int) (release func() error, err error) {
	root, file, weight := "/sys/fs/cgroup/cpu", "cpu.shares", millicores*1024/1000
	if _, err := os.Stat(filepath.Join(root, file)); err != nil {
		root, file, weight = "/sys/fs/cgroup", "cpu.weight", 1+(weight-2)*9999/262142
	}
	dir, err := os.MkdirTemp(root, "trivet-bench-")
	if err != nil {
		return nil, err
	}
	move := func(to string) (err error) {
		for _, pid := range pids {
			err = errors.Join(err, os.WriteFile(filepath.Join(to, "cgroup.procs"), fmt.Append(nil, pid), 0))
		}
		return err
	}
	release = func() error { return errors.Join(move(root), os.Remove(dir)) }
	if err := errors.Join(os.WriteFile(filepath.Join(dir, file), fmt.Append(nil, weight), 0), move(dir)); err != nil {
		return nil, errors.Join(err, release())
	}
	return release, nil
}
