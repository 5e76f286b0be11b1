//go:build linux

package core

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/fstest"

	"trivet/client"
	"trivet/internal/auth/provision"
	"trivet/internal/module/modbundle"
	"trivet/node/module/wasm"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/test/kit/peersim"
)

// A module that was pushed to the leader is rolled out after its death, to a client of the
// Tricorder contract, and its WASM guest converts an event.
//
// A node starts a guest only after it has loaded the module's eBPF programs, which needs root.
// So the client runs the guest here, in the node's runtime. TestGuestsRunOnNodes in
// test/system runs guests on a real node.
func TestTricorderClientRunsGuest(t *testing.T) {
	c := startCluster(t)
	pool := c.dial(provision.NodesDir, agentName)
	agent := c.startAgent(pool)
	registry := modulesvc.NewModulesClient(c.dialAsOperator())
	raw := packModule(t)
	var pushed *modulev1.Bundle
	c.await("push the module", func() (err error) {
		pushed, err = push(c.ctx, registry, raw)
		return err
	})

	c.killAsLeader(slices.Index(c.Addresses, pool.Address()))
	name := pushed.GetModule()
	strategy := &modulev1.Strategy{SkipPreflight: true} // the contract has no such check
	_, err := registry.Deploy(c.ctx, &modulev1.DeployRequest{Name: name, Digest: pushed.GetDigest(), Strategy: strategy})
	must(t, err)
	c.await("the servers record the agent's result", func() error {
		resp, err := registry.Get(c.ctx, &modulev1.GetRequest{Name: name})
		instances := resp.GetModule().GetInstances()
		succeeded := len(instances) == 1 && instances[0].GetState() == modulev1.InstanceState_INSTANCE_STATE_RUNNING
		if err == nil && (!succeeded || !resp.GetModule().GetDeployed()) {
			return fmt.Errorf("the module is %v", resp.GetModule())
		}
		return err
	})

	received := agent.Running()[name].GetWasm()
	program, err := wasm.Compile(c.ctx, received.GetCode(), wasm.Options{Pages: modbundle.DefaultWasmPages})
	must(t, err)
	defer program.Close()
	guest, err := program.StartTricorder(c.ctx, received.GetFnName(), func(warning string) { t.Error(warning) })
	must(t, err)
	defer guest.Close()
	const want = "\"event\"\x00"
	if got, err := guest.Convert(c.ctx, []byte("event")); err != nil || string(got) != want {
		t.Errorf("the guest returned %q, %v; want %q", got, err, want)
	}
}

const agentName = "agent-1"

// startAgent registers a node that accepts every module.
func (c *cluster) startAgent(pool *client.Pool) *peersim.ModuleAgent {
	c.t.Helper()
	c.await("register the agent's node", func() error {
		stream, err := nodesvc.NewNodeControlClient(pool).Sync(c.ctx)
		if err != nil {
			return err
		}
		// Recv returns the cause of a failed Send.
		_ = stream.Send(&nodev1.NodeReport{Hello: &nodev1.NodeHello{Name: agentName, BootId: "1", Version: "v1", StealBackend: "proxy", Modules: true}})
		_, err = stream.Recv()
		return err
	})
	agent := &peersim.ModuleAgent{Node: agentName, NoProcesses: true}
	var wg sync.WaitGroup
	wg.Go(func() { _ = agent.Run(c.ctx, pool) }) // until the test ends
	c.t.Cleanup(wg.Wait)
	return agent
}

// packModule returns a Tricorder module whose guest quotes its input.
func packModule(t *testing.T) []byte {
	t.Helper()
	const description = `{"name": "quote",
		"wasm": {"fn_name": "quote", "output_schema": {"fields": [{"name": "data", "type": 5}]}},
		"ebpf": {"code": "int x;", "perf_buffer_name": "events", "probes": [{"target": "ip_rcv", "entry": "count"}]}}`
	guest, err := os.ReadFile("../../node/module/wasm/testdata/text.wasm")
	must(t, err)
	files := fstest.MapFS{modbundle.TricorderSource: {Data: []byte(description)}, "quote.wasm": {Data: guest}}
	bundle, err := modbundle.FromTricorder(files, modbundle.TricorderSource)
	must(t, err)
	raw, err := bundle.Pack()
	must(t, err)
	return raw
}

func push(ctx context.Context, registry modulesvc.ModulesClient, raw []byte) (*modulev1.Bundle, error) {
	stream, err := registry.Push(ctx)
	if err != nil {
		return nil, err
	}
	_ = stream.Send(&modulev1.PushRequest{Data: raw}) // CloseAndRecv returns the cause of a failure
	resp, err := stream.CloseAndRecv()
	return resp.GetBundle(), err
}
