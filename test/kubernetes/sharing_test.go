//go:build e2e

package kubernetes

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

var sharedRequests = flag.Int64("requests", needs.Scale[int64](10_000, 100_000), "minimum number of requests in TestSharedService")

// A recipient is a process, and the header that leads to it.
type recipient struct{ name, header, value string }

var (
	toApp   = recipient{"app", "x-other", "1"}
	toAnn   = recipient{"ann", "x-dev", "ann"}
	toBob   = recipient{"bob", "x-dev", "bob-42"}
	toCarol = recipient{"carol", "baggage", "tenant=acme,trivet=carol"}
	toDave  = recipient{"dave", "x-dev", "dave"}
	// nearMiss almost matches the filter of toAnn.
	nearMiss = recipient{"app", "x-dev", "anna"}
)

// sharedService is the state of TestSharedService.
type sharedService struct {
	shop    namespace
	address string
	// leader also relays the developers' traffic.
	leader string
	locals map[recipient]*localProcess
}

// TestSharedService sends the requests of three developers and unmarked ones on the same
// connections.
func TestSharedService(t *testing.T) {
	needs.Proof(t)
	s := &sharedService{shop: newNamespace(t), locals: map[recipient]*localProcess{}}
	s.shop.deploySample(t, "checkout", 2)
	s.address = s.shop.serviceAddress(t, "checkout", 80)
	s.leader = harness.JSON[struct{ Leader string }](t, newAdmin(t).readStatus(t)).Leader
	// The developers start at the leader. They need the others too, because the kubelet may restart it late.
	servers := []string{"--server", s.leader + ":7400"}
	for _, pod := range installation.pods(t, serverSelector) {
		if pod.Name != s.leader {
			servers = append(servers, "--server", pod.Name+":7400")
		}
	}
	for to, filter := range map[recipient]string{
		toAnn: "--header=x-dev=ann", toBob: "--header=x-dev=^bob-[0-9]+$", toCarol: "--key=carol",
	} {
		u := s.shop.newDeveloper(t, to.name)
		s.locals[to] = u.startLocal(t, to.name)
		u.intercept(t, to.name, append([]string{"svc/checkout", "-p", s.locals[to].port + ":80", filter}, servers...)...)
	}
	t.Run("source address", s.checkSourceAddress)
	t.Run("breakpoint", s.stopDeveloper)
	t.Run("load", s.disturbLoad)
}

// checkSourceAddress calls the pods directly, because kube-proxy may translate addresses.
func (s *sharedService) checkSourceAddress(t *testing.T) {
	for _, pod := range s.shop.pods(t, "app=checkout") {
		c := dialHTTP1(t, cluster.Dialer(pod.Spec.NodeName), pod.Status.PodIP+":8080")
		must(t, c.call(toAnn, 0))
		must(t, c.call(toApp, 0))
		if want := c.conn.LocalAddr().String(); c.peer != want {
			t.Errorf("pod %s saw the source %s, want %s", pod.Name, c.peer, want)
		}
	}
}

// stopDeveloper checks that other requests complete while those for a stopped process
// fill every buffer on their way, and that those complete later.
func (s *sharedService) stopDeveloper(t *testing.T) {
	// They stay below half of the 250 streams that the application allows, at which the caller is asked to reconnect.
	const smallCalls, uploads, uploadSize = 96, 24, 1 << 20
	rpc, web := dialGRPC(t, cluster.Dialer(kubetest.Node1), s.address), dialHTTP1(t, cluster.Dialer(kubetest.Node1), s.address)
	must(t, rpc.call(toAnn, uploadSize))
	resume := stopProcess(t, s.locals[toAnn].Process)

	var pending errgroup.Group
	var finished atomic.Int32
	await := func(finish func() error) {
		pending.Go(func() error {
			defer finished.Add(1)
			return finish()
		})
	}
	for _, size := range append(slices.Repeat([]int{uploadSize}, uploads), make([]int, smallCalls)...) {
		finish, err := rpc.start(toAnn, size)
		must(t, err)
		await(finish)
	}
	for range uploads {
		c := dialHTTP1(t, cluster.Dialer(kubetest.Node1), s.address)
		await(func() error { return c.call(toAnn, uploadSize) })
	}

	for _, size := range append(make([]int, 50), uploadSize, uploadSize) {
		for _, to := range []recipient{toApp, toBob, toCarol} {
			must(t, rpc.call(to, size))
			must(t, web.call(to, size))
		}
	}
	if n := finished.Load(); n > 0 {
		t.Errorf("%d requests for the stopped process did not wait", n)
	}
	resume()
	must(t, pending.Wait())
}

// stopProcess stops p until resume is called or the test ends.
func stopProcess(t *testing.T, p *harness.Process) (resume func()) {
	resume = func() { must(t, p.Signal(syscall.SIGCONT)) }
	t.Cleanup(resume)
	must(t, p.Signal(syscall.SIGSTOP))
	proc, err := procfs.NewProc(p.PID())
	must(t, err)
	wait.For(t, timeout, "the process stops", func() error {
		stat, err := proc.Stat()
		if err == nil && stat.State != "T" {
			return fmt.Errorf("state is %s", stat.State)
		}
		return err
	})
	return resume
}

// disturbLoad creates and removes intercepts under load, and kills the leader meanwhile.
func (s *sharedService) disturbLoad(t *testing.T) {
	dave := s.shop.newDeveloper(t, toDave.name)
	port := dave.startLocal(t, toDave.name).port + ":80"
	probe := dialGRPC(t, cluster.Dialer(kubetest.Node2), s.address)
	must(t, probe.call(toApp, 0))
	load := s.startMixedLoad(t)
	visits := 0
	visitUntil := func(requests int64) {
		for more := true; more; more = load.ctx.Err() == nil && load.requests.Load() < requests {
			visits++
			filter := dave.startIntercept(t, fmt.Sprint("filter-", visits), "checkout", "-p", port, "--header=x-dev=dave")
			tap := dave.intercept(t, fmt.Sprint("tap-", visits), "checkout", "-p", port, "--header=x-other=1", "--wiretap")
			tap.Interrupt(t)
			filter.Await(t, timeout, "active", 0)
			must(t, probe.call(toDave, 0))
			filter.Interrupt(t)
		}
	}

	visitUntil(*sharedRequests / 2)
	pid, err := cluster.ServerPID(t.Context(), s.leader)
	must(t, err)
	must(t, syscall.Kill(pid, syscall.SIGKILL))
	t.Cleanup(func() { // later tests get a ready server that has not restarted
		kubectl(t, "-n", kubetest.Namespace, "delete", "pod", s.leader)
		awaitTrivet(t)
	})
	visitUntil(load.requests.Load() + *sharedRequests/2)
	must(t, load.stop())
	t.Logf("%d requests, while %d intercepts came and went", load.requests.Load(), 2*visits)
}

// A mixedLoad sends requests for all recipients on each of its connections.
type mixedLoad struct {
	// ctx is done after the first failure, which stop returns.
	ctx      context.Context
	stop     func() error
	requests atomic.Int64
}

func (s *sharedService) startMixedLoad(t *testing.T) *mixedLoad {
	ctx, cancel := context.WithCancel(t.Context())
	g, ctx := errgroup.WithContext(ctx)
	load := &mixedLoad{ctx: ctx, stop: func() error { cancel(); return g.Wait() }}
	t.Cleanup(func() { _ = load.stop() })
	recipients := []recipient{toApp, toAnn, toBob, nearMiss, toCarol}
	start := func(call func(recipient, int) error) {
		g.Go(func() (err error) {
			for ; err == nil && ctx.Err() == nil; load.requests.Add(1) {
				err = call(recipients[rand.N(len(recipients))], rand.N(3)*100)
			}
			return err
		})
	}
	for _, node := range slices.Repeat(kubetest.Nodes, 2) {
		rpc := dialGRPC(t, cluster.Dialer(node), s.address)
		for range 4 {
			start(rpc.call)
			start(dialHTTP1(t, cluster.Dialer(node), s.address).call)
		}
	}
	return load
}
