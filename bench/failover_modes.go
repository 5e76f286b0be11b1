//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"trivet/dev/launch"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/devtest"
	"trivet/test/kit/fault"
	"trivet/test/kit/netsim"
)

// A failureMode is a method of failing the leader.
type failureMode struct {
	// name is used on the command line and desc in results.
	name, desc string
	// target is the target median time to the first acknowledged write in
	// milliseconds, or 0 for none.
	target float64
	// isolated modes need the simulated network, needsHooks modes need the chaos
	// build tag, and trivetOnly modes are not run on etcd.
	isolated, needsHooks, trivetOnly bool
	// keepsLeader is set if the old leader keeps serving, so that writes through it
	// count.
	keepsLeader bool
	inject      func(ctx context.Context, st *store, t *trivetStore, leader int) error
	heal        func(ctx context.Context, st *store, t *trivetStore, leader int) error
}

// Modes returns the names of the failure modes of [Failover].
func Modes() []string {
	var out []string
	for _, m := range allModes() {
		out = append(out, m.name)
	}
	return out
}

// Target failover times in milliseconds.
const (
	crashTarget = 100
	hangTarget  = 1500
)

// The modes that [addHungDiskTarget] compares.
const (
	diskDesc      = "leader disk hung"
	partitionDesc = "leader partitioned"
)

func allModes() []failureMode {
	return []failureMode{
		{name: "kill", desc: "SIGKILL of the leader", target: crashTarget, inject: injectSignal(syscall.SIGKILL), heal: healKill},
		{name: "stop", desc: "SIGSTOP of the leader", target: hangTarget, inject: injectSignal(syscall.SIGSTOP), heal: healStop},
		{name: "transfer", desc: "leadership transfer", trivetOnly: true, keepsLeader: true, inject: injectTransfer, heal: healNoop},
		{name: "disk", desc: diskDesc, trivetOnly: true, needsHooks: true, inject: injectDiskHang, heal: healDisk},
		{name: starveMode, desc: starveDesc}, // see runStarved
		{name: "partition", desc: partitionDesc, target: hangTarget, isolated: true, inject: injectPartition, heal: healPartition},
	}
}

// modesNamed returns the named modes in execution order.
func modesNamed(names []string) ([]failureMode, error) {
	all := allModes()
	for _, n := range names {
		if !slices.Contains(Modes(), n) {
			return nil, fmt.Errorf("unknown mode %q: use %v", n, Modes())
		}
	}
	return slices.DeleteFunc(all, func(m failureMode) bool { return !slices.Contains(names, m.name) }), nil
}

func healNoop(context.Context, *store, *trivetStore, int) error { return nil }

func injectSignal(sig syscall.Signal) func(context.Context, *store, *trivetStore, int) error {
	return func(_ context.Context, st *store, _ *trivetStore, leader int) error {
		return st.procs[leader].Signal(sig)
	}
}

func healKill(ctx context.Context, st *store, _ *trivetStore, leader int) error {
	if _, err := st.procs[leader].Wait(ctx); err != nil {
		return err
	}
	return st.procs[leader].Start()
}

func healStop(_ context.Context, st *store, _ *trivetStore, leader int) error {
	return st.procs[leader].Signal(syscall.SIGCONT)
}

func injectTransfer(ctx context.Context, _ *store, t *trivetStore, leader int) error {
	ops, closeAll, err := t.operators()
	if err != nil {
		return err
	}
	defer closeAll()
	req := &operatorv1.TransferLeadershipRequest{To: launch.ServerName((leader + 1) % numServers)}
	if _, err := ops[leader].TransferLeadership(ctx, req); err != nil {
		return fmt.Errorf("transfer leadership: %w", err)
	}
	return nil
}

func injectDiskHang(_ context.Context, _ *store, t *trivetStore, leader int) error {
	return devtest.FaultsOf(t.cluster, t.servers[leader].Name).Set(fault.Faults{StoreHang: true})
}

// healDisk unblocks the disk and restarts the server if the hang made it exit.
func healDisk(ctx context.Context, st *store, t *trivetStore, leader int) error {
	if err := devtest.FaultsOf(t.cluster, t.servers[leader].Name).Set(fault.Faults{}); err != nil {
		return fmt.Errorf("heal the disk: %w", err)
	}
	p := st.procs[leader]
	// The server may still be exiting, so poll until it accepts a write.
	return pollUntil(ctx, func() (bool, error) {
		if !p.Running() {
			return false, p.Start()
		}
		return st.invoke(ctx, st.control[leader], st.put("ready", []byte{1}), time.Second) == nil, nil
	})
}

// injectPartition isolates a server from its peers and clients.
func injectPartition(_ context.Context, st *store, _ *trivetStore, leader int) error {
	var errs []error
	for i := range numServers {
		if i != leader {
			errs = append(errs, st.topo.net.SetBoth(launch.ServerName(leader), launch.ServerName(i), netsim.Rule{Cut: true}))
		}
	}
	return errors.Join(append(errs, st.topo.net.SetBoth(launch.ServerName(leader), clientHost, netsim.Rule{Cut: true}))...)
}

func healPartition(_ context.Context, st *store, _ *trivetStore, _ int) error {
	st.topo.net.Heal()
	return nil
}
