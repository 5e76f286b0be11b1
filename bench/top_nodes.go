//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"trivet/client"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/rowtest"
)

const (
	// fleetPast is the length of the simulated recording, and fleetFault that of the fault at its end.
	fleetPast, fleetFault = 8 * time.Minute, 90 * time.Second
	// fleetStep is the interval of the nodes' counts, and of their rows for containers.
	fleetStep = 5 * time.Second
	// fleetRounds limits the calls of top, each of which takes seconds.
	fleetRounds = 3
	// fleetRoutes is the number of routes of each workload.
	fleetRoutes = 4
	// fleetFailEvery is the number of requests of which one fails, on one route.
	fleetFailEvery = 10
	usageSchema    = "namespace:text workload:text pod:text container:text duration:duration cpu:duration memory:uint"
)

// fleetWorkloads have a pod on every node. Each calls the next, and the last has the fault.
var fleetWorkloads = []string{"web", "api", "stock"}

// measureTopAcrossNodes calls top for one namespace of simulated nodes. Their stores and services are the
// real ones, but run in this process, behind a fake server that relays their connections.
func measureTopAcrossNodes(ctx context.Context, o TopOptions) (rounds []measurement, err error) {
	kit := &kitHost{ctx: ctx}
	kit.dir, err = os.MkdirTemp("", "trivet-bench-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, kit.close(recover())) }()
	manager := fakemanager.New(kit, 1)
	fault := startFleet(kit, manager, o.Nodes)
	config := filepath.Join(kit.dir, "context.yaml")
	file := client.NewFile(config)
	file.Put(client.Context{Name: benchName, Servers: manager.Addresses(), Credentials: manager.OperatorDir})
	if err := file.Save(); err != nil {
		return nil, err
	}
	cli := floodRun{program: o.Exe, env: []string{"TRIVET_CONFIG=" + config}}
	for range min(o.Rounds, fleetRounds) {
		m, report, err := cli.top(ctx, "shop")
		if err != nil {
			return nil, err
		}
		fault.score(m, report)
		fmt.Fprintf(o.Progress, "%d nodes: %s\n", o.Nodes, m)
		rounds = append(rounds, m)
	}
	return rounds, nil
}

// startFleet adds nodes whose recording ends at the time of the call.
func startFleet(t testing.TB, manager *fakemanager.Manager, nodes int) plantedFault {
	end, random := time.Now(), rand.New(rand.NewPCG(1, 1)) //nolint:gosec // every run has the same requests
	fault := plantedFault{workload: fleetWorkloads[len(fleetWorkloads)-1], start: end.Add(-fleetFault)}
	var workloads []*operatorv1.Workload
	for _, name := range fleetWorkloads {
		ports := []*operatorv1.ServicePort{{Service: name}}
		workloads = append(workloads, &operatorv1.Workload{Namespace: "shop", Name: name, ServicePorts: ports})
	}
	for i := 0; i < nodes && t.Context().Err() == nil; i++ {
		name := fmt.Sprint("node-", i)
		node := rowtest.AddNode(t, manager, name)
		requests, usage := node.StartRequests(), node.Start("requests_pods", usageSchema)
		for _, w := range workloads {
			pod := &operatorv1.Pod{Name: w.GetName() + "-" + name, Node: name, State: "ready", Containers: []string{"app"}}
			w.PodDetails = append(w.PodDetails, pod)
		}
		// Each route gets one request in each interval, which is the most counts for a number of requests.
		for at := end.Add(-fleetPast); at.Before(end); at = at.Add(fleetStep) {
			for route := range fleetRoutes {
				addChain(requests, name, newFleetRequest(random, at, route, fault.start), fleetWorkloads, "")
			}
			for _, w := range fleetWorkloads {
				usage.Add(at.Add(fleetStep), "shop", w, w+"-"+name, "app", int(fleetStep), random.IntN(1e8), 1<<26)
			}
		}
		requests.FallBehind(time.Since(end))
		node.Counts.Flush()
		node.Store.Flush()
	}
	manager.Change(func() { manager.Workloads = workloads })
	return fault
}

// newFleetRequest returns a request for a route in the interval that begins at the given time. After faultStart,
// some requests for the first route fail.
func newFleetRequest(random *rand.Rand, at time.Time, route int, faultStart time.Time) rowtest.Request {
	r := rowtest.Request{
		Time: at.Add(time.Duration(random.Int64N(int64(fleetStep)))), Latency: time.Duration(10e6 + random.Int64N(20e6)),
		Container: "app", Operation: "GET", Route: fmt.Sprint("/route", route), Status: "200",
	}
	if route == 0 && r.Time.After(faultStart) && random.IntN(fleetFailEvery) == 0 {
		r.Status, r.Outcome = "500", "error"
	}
	return r
}

// addChain adds the rows of a request that passes through the pods of some workloads on one node.
func addChain(m *rowtest.Module, node string, r rowtest.Request, chain []string, caller string) {
	r.Workload, r.Pod, r.PeerWorkload = "shop/"+chain[0], chain[0]+"-"+node, caller
	if len(chain) > 1 {
		inner := r
		inner.Time, inner.Latency = r.Time.Add(time.Millisecond), r.Latency-2*time.Millisecond
		addChain(m, node, inner, chain[1:], r.Workload)
		inner.Client, inner.PeerWorkload = true, ""
		inner.PeerService, inner.PeerAddress = "shop/"+chain[1], fmt.Sprintf("10.96.0.%d:80", len(chain))
		m.AddRequests(1, inner)
	}
	m.AddRequests(1, r)
}

// A kitHost stands in for a test, with the methods that the packages of test/kit use here.
type kitHost struct {
	testing.TB
	ctx      context.Context
	dir      string
	cleanups []func()
	err      error
}

// A kitFailure is the value with which a kitHost panics.
type kitFailure struct{}

func (*kitHost) Helper()                    {}
func (k *kitHost) Context() context.Context { return k.ctx }
func (k *kitHost) Cleanup(f func())         { k.cleanups = append(k.cleanups, f) }
func (k *kitHost) Error(args ...any)        { k.err = errors.Join(k.err, errors.New(fmt.Sprint(args...))) }

func (k *kitHost) Fatal(args ...any) {
	k.Error(args...)
	panic(kitFailure{})
}

func (k *kitHost) TempDir() string {
	dir, err := os.MkdirTemp(k.dir, "")
	if err != nil {
		k.Fatal(err)
	}
	return dir
}

// close cleans up, and returns the failures. It takes the result of recover.
func (k *kitHost) close(recovered any) error {
	if recovered != nil && recovered != (kitFailure{}) {
		panic(recovered)
	}
	for _, f := range slices.Backward(k.cleanups) {
		f()
	}
	return errors.Join(k.err, os.RemoveAll(k.dir))
}
