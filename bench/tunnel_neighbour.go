//go:build linux

package bench

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"

	"trivet/dev/devenv"
)

const (
	// nodeMillicores is the CPU that the chart requests for a node.
	nodeMillicores = 400
	// callerMillicores is the request of the callers and the application. Outside a cgroup, they
	// would weigh as much as further CPUs, and leave the node less than its request.
	callerMillicores = 800
	// bystanderRate is in requests per second.
	bystanderRate = 500
	// neighbourLoops is the number of busy loops for each CPU.
	neighbourLoops = 4

	metricAddedP99 = "p99 added"
)

// neighbourSuite measures callers that match no filter, while another pod uses all the CPU that it can get.
// They either keep their connections, as an ingress does, or open one for each request. Each kind needs its
// own node, because one that has failed open stays so for a minute.
func neighbourSuite(window time.Duration, keepAlive bool) tunnelSuite {
	name := "new connections beside a neighbour"
	if keepAlive {
		name = "busy neighbour"
	}
	return tunnelSuite{
		name: name, nginx: true, filtered: true, programs: []string{"nginx"}, maxRounds: 3,
		metrics: []column{{metricP99, "ms"}, {metricAddedP99, "ms"}, {roleNode.metric(metricCPUPerRequest), "us"}, {metricFallback, ""}},
		cases: []tunnelCase{
			{name, sendBesideNeighbour(window, keepAlive), []targetSpec{atMost(metricAddedP99, 50), atMost(metricFallback, 0)}},
		},
	}
}

func sendBesideNeighbour(window time.Duration, keepAlive bool) tunnelLoad {
	return func(ctx context.Context, t *testbed) (_ measurement, err error) {
		release, err := t.requestCPUs()
		if err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, release()) }()
		// As on a full node, the neighbour has requested all the rest.
		stop, err := startNeighbour(1000*runtime.NumCPU() - nodeMillicores - callerMillicores)
		if err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, stop()) }()

		direct, directErr := t.sendAtRate(ctx, t.local, nginxAnswer, window, keepAlive)
		before, beforeErr := t.usage()
		through, throughErr := t.sendAtRate(ctx, t.entry, devenv.SampleAnswer, window, keepAlive)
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

// requestCPUs gives the node its request, and another one to this process and its other children.
func (t *testbed) requestCPUs() (release func() error, err error) {
	all, allErr := processTree(os.Getpid())
	node, nodeErr := processTree(t.pids[roleNode]...)
	if err := errors.Join(allErr, nodeErr); err != nil {
		return nil, err
	}
	releaseCallers, err := requestCPU(callerMillicores, pidsOf(all))
	if err != nil {
		return nil, err
	}
	releaseNode, err := requestCPU(nodeMillicores, pidsOf(node))
	if err != nil {
		return nil, errors.Join(err, releaseCallers())
	}
	return func() error { return errors.Join(releaseNode(), releaseCallers()) }, nil
}

func pidsOf(procs []procfs.ProcStat) (pids []int) {
	for _, p := range procs {
		pids = append(pids, p.PID)
	}
	return pids
}

// sendAtRate returns the milliseconds from when each request was due until its response.
func (t *testbed) sendAtRate(ctx context.Context, address, answer string, d time.Duration, keepAlive bool) ([]float64, error) {
	send := func() error { return t.sendOnce(address, otherDeveloper, answer) }
	if keepAlive {
		pool := &http.Transport{
			MaxIdleConnsPerHost: bystanderRate, ResponseHeaderTimeout: answerTimeout,
			DialContext: func(context.Context, string, string) (net.Conn, error) { return t.entryHost.dial(address) },
		}
		defer pool.CloseIdleConnections()
		send = func() error { return sendPooled(ctx, pool, answer) }
	}
	latencies := make([]float64, int(d.Seconds()*bystanderRate))
	var g errgroup.Group
	start := time.Now()
	for i := range latencies {
		due := start.Add(time.Duration(i) * time.Second / bystanderRate)
		if err := sleep(ctx, time.Until(due)); err != nil {
			return nil, errors.Join(err, g.Wait())
		}
		g.Go(func() error {
			err := send()
			latencies[i] = time.Since(due).Seconds() * 1e3
			return err
		})
	}
	return latencies, g.Wait()
}

func sendPooled(ctx context.Context, pool *http.Transport, answer string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://shop/api/cart?id=1", nil)
	if err != nil {
		return err
	}
	req.Header.Set("X-Dev", otherDeveloper)
	resp, err := pool.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	message, err := httputil.DumpResponse(resp, true)
	if err == nil && !bytes.Contains(message, []byte(answer)) {
		err = fmt.Errorf("unexpected response %q", message)
	}
	return err
}

func (t *testbed) sendOnce(address, developer, answer string) error {
	conn, err := t.entryHost.dial(address)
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
