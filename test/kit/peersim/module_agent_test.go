package peersim

import (
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
	"trivet/proto/tricorder/moduletype"
	"trivet/proto/tricorder/modulewasm"
)

// deployerStream is the server's end of an agent's stream.
type deployerStream = grpc.BidiStreamingServer[deployer.DeployModuleResp, deployer.DeployModuleReq]

// fakeDeployer passes agent streams to the test, which ends them through end.
type fakeDeployer struct {
	deployersvc.UnimplementedModuleDeployerServer
	streams chan deployerStream
	end     chan error
}

// fakeCollector ends each stream with its error.
type fakeCollector struct {
	deployersvc.UnimplementedProcessCollectorServer
	err error
}

func (c fakeCollector) ReportProcess(grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo]) error {
	return c.err
}

func (d fakeDeployer) DeployModule(s deployerStream) error {
	select {
	case d.streams <- s:
	case <-s.Context().Done():
		return nil
	}
	select {
	case err := <-d.end:
		return err
	case <-s.Context().Done():
		return nil
	}
}

// runModuleAgent runs a against a fakeDeployer. ended receives the result of Run.
func runModuleAgent(t *testing.T, a *ModuleAgent, collectorErr error) (d fakeDeployer, ended chan error) {
	t.Helper()
	d = fakeDeployer{streams: make(chan deployerStream), end: make(chan error)}
	lis := bufconn.Listen(1 << 20)
	srv := grpc.NewServer()
	deployersvc.RegisterModuleDeployerServer(srv, d)
	deployersvc.RegisterProcessCollectorServer(srv, fakeCollector{err: collectorErr})
	served := make(chan error, 1)
	go func() { served <- srv.Serve(lis) }()
	conn, err := grpc.NewClient("passthrough:///fake", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return lis.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended = make(chan error, 1)
	done := make(chan struct{})
	go func() {
		defer close(done)
		ended <- a.Run(ctx, conn)
	}()
	t.Cleanup(func() {
		cancel()
		<-done
		conn.Close()
		srv.Stop()
		<-served
	})
	return d, ended
}

// accept returns the next stream and the agent identified by its first message.
func (d fakeDeployer) accept(t *testing.T) (deployerStream, *deployer.Agent) {
	t.Helper()
	s := <-d.streams
	first, err := s.Recv()
	if err != nil || first.GetAgent() == nil {
		t.Fatalf("first Recv() = %v, %v; want an agent", first, err)
	}
	return s, first.GetAgent()
}

func sendRequest(t *testing.T, s deployerStream, id string, deploy deployer.DeployModuleReq_DEPLOY_STATUS, name string) {
	t.Helper()
	m := &module.Module{Name: name, Ebpf: new(moduleebpf.Program), Wasm: &modulewasm.Program{OutputSchema: new(moduletype.Schema)}}
	if err := s.Send(&deployer.DeployModuleReq{ModuleId: id, Deploy: deploy, Module: m}); err != nil {
		t.Fatal(err)
	}
}

func wantResponse(t *testing.T, s deployerStream, id string, want deployer.ModuleInstanceState, desc string) {
	t.Helper()
	r, err := s.Recv()
	if err != nil || r.GetModuleId() != id || r.GetState() != want || r.GetDesc() != desc || r.GetAgent() != nil {
		t.Fatalf("Recv() = %v, %v; want %s %s %q", r, err, id, want, desc)
	}
}

const (
	deploy         = deployer.DeployModuleReq_DEPLOY
	undeploy       = deployer.DeployModuleReq_UNDEPLOY
	stateSucceeded = deployer.ModuleInstanceState_SUCCEEDED
	stateFailed    = deployer.ModuleInstanceState_FAILED
)

func TestModuleAgentKeepsModulesAcrossReconnect(t *testing.T) {
	a := &ModuleAgent{Node: "n1"}
	d, _ := runModuleAgent(t, a, nil)
	s, before := d.accept(t)
	sendRequest(t, s, "m", deploy, "first")
	wantResponse(t, s, "m", stateSucceeded, "")
	sendRequest(t, s, "m", deploy, "second")
	wantResponse(t, s, "m", stateSucceeded, "")
	if sql, err := a.Insert("m"); err == nil {
		t.Errorf("Insert() = %q without a table name, want an error", sql)
	}
	d.end <- errors.New("injected error")
	s, after := d.accept(t)
	if before.GetNodeName() != "n1" || before.GetId() != after.GetId() || before.GetPodId() != after.GetPodId() {
		t.Errorf("agent = %v, then %v; want the same agent on n1", before, after)
	}
	if got := a.Running(); len(got) != 1 || got["m"].GetName() != "first" || a.Broken() == nil {
		t.Errorf("Running() = %v, Broken() = %v; want the first module and an error", got, a.Broken())
	}
	sendRequest(t, s, "m", undeploy, "")
	wantResponse(t, s, "m", stateSucceeded, "")
	sendRequest(t, s, "m", undeploy, "")
	wantResponse(t, s, "m", stateFailed, errNoRecord)
	if got := a.Running(); len(got) != 0 {
		t.Errorf("Running() = %v, want none", got)
	}
}

func TestModuleAgentBehavior(t *testing.T) {
	a := &ModuleAgent{Node: "n1", Behavior: func(r *deployer.DeployModuleReq) Answer {
		return map[string]Answer{
			"fails": {Failure: "no such probe"}, "silent": {Silent: true}, "slow": {After: time.Millisecond}, "twice": {Twice: true}, "dies": {Dies: true},
		}[r.GetModule().GetName()]
	}}
	d, ended := runModuleAgent(t, a, nil)
	s, _ := d.accept(t)
	sendRequest(t, s, "m", deploy, "slow")
	wantResponse(t, s, "m", stateSucceeded, "")
	sendRequest(t, s, "m", undeploy, "twice")
	wantResponse(t, s, "m", stateSucceeded, "")
	wantResponse(t, s, "m", stateSucceeded, "")
	sendRequest(t, s, "n", deploy, "silent")
	sendRequest(t, s, "m", deploy, "fails")
	wantResponse(t, s, "m", stateFailed, "no such probe")
	if got := a.Running(); len(got) != 1 || got["n"].GetName() != "silent" {
		t.Errorf("Running() = %v, want only module n", got)
	}
	sendRequest(t, s, "m", deploy, "dies")
	if err := <-ended; !errors.Is(err, ErrDied) || a.Running() != nil {
		t.Errorf("Run() = %v, Running() = %v; want ErrDied, nil", err, a.Running())
	}
}

func TestModuleAgentCrashes(t *testing.T) {
	_, ended := runModuleAgent(t, &ModuleAgent{Node: "n1"}, errors.New("shutting down"))
	if err := <-ended; !errors.Is(err, ErrCrashed) {
		t.Errorf("Run() = %v after ReportProcess failed, want ErrCrashed", err)
	}
	d, ended := runModuleAgent(t, &ModuleAgent{Node: "n1"}, nil)
	s, _ := d.accept(t)
	if err := s.Send(&deployer.DeployModuleReq{ModuleId: "m", Deploy: deploy, Module: new(module.Module)}); err != nil {
		t.Fatal(err)
	}
	if err := <-ended; !errors.Is(err, ErrCrashed) {
		t.Errorf("Run() = %v after an empty module, want ErrCrashed", err)
	}
}
