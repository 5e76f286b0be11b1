//go:build linux

package tricorder

import (
	"context"
	"fmt"
	"log/slog"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"

	"trivet/cluster/consensus/engine"
	"trivet/cluster/nodestream"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduletype"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/errtest"
)

const (
	succeeded = deployer.ModuleInstanceState_SUCCEEDED
	failed    = deployer.ModuleInstanceState_FAILED
	underway  = deployer.ModuleInstanceState_IN_PROGRESS
)

// A fixture is an agent whose stream, state machine and database only record their calls.
type fixture struct {
	Core
	grpc.BidiStreamingServer[deployer.DeployModuleResp, deployer.DeployModuleReq]
	t        *testing.T
	agent    *agent
	sent     []string
	proposed []*commandv1.Command
	tableErr error
}

// newFixture returns a fixture for a client with a node's certificate if upstream is nil.
func newFixture(t *testing.T, upstream *upstreamState) *fixture {
	f := &fixture{t: t}
	f.agent = &agent{
		Service: New(Config{
			Core: f, Database: f, Logger: slog.New(slog.DiscardHandler),
			UpstreamModule: func(context.Context, string) (*module.Module, error) {
				m := new(module.Module)
				return m, protojson.Unmarshal([]byte(`{"wasm": {}}`), m)
			},
		}),
		stream: f, modules: nodestream.Modules{Core: f, Node: "n1"}, upstream: upstream, requests: map[string]*requestLog{},
	}
	return f
}

func (f *fixture) Send(r *deployer.DeployModuleReq) error {
	f.sent = append(f.sent, r.GetDeploy().String())
	return nil
}

func (f *fixture) Propose(_ context.Context, _ string, _ *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error) {
	f.proposed = append(f.proposed, cmd)
	return new(commandv1.Result), nil
}

func (f *fixture) CreateTable(_ context.Context, schema *moduletype.Schema) (*moduletype.Schema, error) {
	return schema, f.tableErr
}

// respond passes the agent's response on, and describes the command that records it.
func (f *fixture) respond(id string, state deployer.ModuleInstanceState, desc string) string {
	f.t.Helper()
	f.proposed = nil
	err := f.agent.handleResponse(f.t.Context(), &deployer.DeployModuleResp{ModuleId: id, State: state, Desc: desc})
	if err != nil {
		f.t.Fatal(err)
	}
	if len(f.proposed) == 0 {
		return "nothing"
	}
	return describe(f.proposed[0])
}

func describe(cmd *commandv1.Command) string {
	if r := cmd.GetReportInstance(); r != nil {
		return fmt.Sprintf("generation %d %s", r.GetGeneration(), r.GetState())
	}
	if r := cmd.GetReportPreflight(); r != nil {
		return fmt.Sprintf("check %s %q", r.GetRollout(), r.GetProblem())
	}
	return "nothing"
}

// instance returns an assignment of the module "m".
func instance(generation uint64, state deployer.ModuleInstanceState) *commandv1.InstanceRow {
	return &commandv1.InstanceRow{Module: "m", Generation: generation, State: state, DesiredState: deployer.ModuleState_DEPLOYED}
}

func expect[T any](t *testing.T, name string, got, want T) {
	t.Helper()
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("%s (-want +got):\n%s", name, diff)
	}
}

func TestAssignmentIsSentOnce(t *testing.T) {
	a := newFixture(t, nil).agent
	expect(t, "not started", a.markSent(instance(1, deployer.ModuleInstanceState_INIT)), false)
	expect(t, "new", a.markSent(instance(1, underway)), true)
	expect(t, "repeated", a.markSent(instance(1, succeeded)), false)
	expect(t, "next generation", a.markSent(instance(2, underway)), true)
}

func TestResponsesMatchRequestsInOrder(t *testing.T) {
	f := newFixture(t, nil)
	f.agent.markSent(instance(1, underway))
	f.agent.markSent(instance(2, underway))
	expect(t, "first response", f.respond("m", failed, ""), "generation 1 FAILED")
	expect(t, "second response", f.respond("m", succeeded, ""), "generation 2 SUCCEEDED")
	expect(t, "later crash", f.respond("m", failed, ""), "generation 2 FAILED")

	err := f.agent.handleResponse(t.Context(), &deployer.DeployModuleResp{ModuleId: "other", State: succeeded})
	if !errtest.Is(err, "INVALID_ARGUMENT: no request was sent") {
		t.Errorf("response without a request: %v", err)
	}
}
