package peersim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc"

	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/tricorder/module"
)

// ErrDied is returned by [ModuleAgent.Run] after an Answer with Dies set.
var ErrDied = errors.New("agent crashed while handling a request")

// ErrCrashed is returned by [ModuleAgent.Run] if the server did something that makes the
// upstream agent panic.
var ErrCrashed = errors.New("the upstream agent would panic")

// errNoRecord is the upstream agent's error text for undeploying an unknown module.
const errNoRecord = "could not find deployment record"

// ModuleAgent simulates an upstream Tricorder agent. It handles requests sequentially
// and reports only SUCCEEDED or FAILED. If its stream breaks, it keeps its modules
// and reconnects. It ignores a second deployment of the same module ID.
// Whenever it opens DeployModule, it also opens ReportProcess, and leaves the previous
// such stream open.
//
// Its fields must not be modified while it runs.
type ModuleAgent struct {
	// Node and Pod are the reported node name and pod UID. Pod defaults to a random
	// UID.
	Node, Pod string
	// NoProcesses omits ReportProcess, so that the agent survives the death of its server.
	NoProcesses bool
	// Collector, if set, carries ReportProcess. The upstream agent dials separately for it.
	Collector grpc.ClientConnInterface
	// Behavior, if set, decides how the agent handles each request.
	Behavior func(*deployer.DeployModuleReq) Answer
	// Retry is the delay before reopening a broken stream. The default is 20 ms.
	Retry time.Duration

	mu      sync.Mutex
	running map[string]*module.Module // guarded by mu; by module id
	broken  error                     // guarded by mu
	// containers holds the last request for each container ID. Guarded by mu.
	containers map[string]*deployer.ContainerInfo
}

// Answer describes how a ModuleAgent handles one request. The zero value applies
// the request and responds once.
type Answer struct {
	// Failure, if set, fails the request with this description.
	Failure string
	// After delays the request.
	After time.Duration
	// Silent suppresses the response.
	Silent bool
	// Twice duplicates the response.
	Twice bool
	// Dies crashes the agent before it applies the request.
	Dies bool
}

// Run simulates one agent process, which starts with a new ID and no modules. It
// returns the cause of ctx, [ErrDied] or [ErrCrashed].
func (a *ModuleAgent) Run(ctx context.Context, conn grpc.ClientConnInterface) error {
	pod := a.Pod
	if pod == "" {
		pod = uuid.NewString()
	}
	info := &deployer.Agent{Id: uuid.NewString(), PodId: pod, NodeName: a.Node}
	a.mu.Lock()
	a.running, a.containers = make(map[string]*module.Module), make(map[string]*deployer.ContainerInfo)
	a.mu.Unlock()
	defer func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.running = nil // probes end with their process
	}()
	retry := a.Retry
	if retry == 0 {
		retry = 20 * time.Millisecond
	}
	var reporters sync.WaitGroup
	defer reporters.Wait()
	ctx, crash := context.WithCancelCause(ctx)
	defer crash(nil)
	startReporter := func() error {
		stream, err := deployersvc.NewProcessCollectorClient(cmp.Or(a.Collector, conn)).ReportProcess(ctx)
		if err != nil {
			return err
		}
		reporters.Go(func() {
			if err := a.reportProcesses(stream); err != nil {
				crash(fmt.Errorf("%w: %w", ErrCrashed, err))
			}
		})
		return nil
	}
	for {
		err := a.serve(ctx, conn, info, startReporter)
		if errors.Is(err, ErrDied) || errors.Is(err, ErrCrashed) {
			return err
		}
		a.mu.Lock()
		a.broken = err
		a.mu.Unlock()
		if !sleep(ctx, retry) {
			return context.Cause(ctx)
		}
	}
}

// Running returns the deployed modules by ID, or nil if the agent is not running.
func (a *ModuleAgent) Running() map[string]*module.Module {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.running)
}

// Insert returns the SQL with which the agent stores an event of a running module. Its
// parameter is the guest's output. The error is one that the upstream agent only logs, for
// every event, after it has reported the module as deployed.
func (a *ModuleAgent) Insert(id string) (sql string, err error) {
	schema := a.Running()[id].GetWasm().GetOutputSchema()
	if schema.GetName() == "" || len(schema.GetFields()) != 1 {
		return "", fmt.Errorf("output schema {%v} of module %s needs a table name and exactly one field", schema, id)
	}
	return fmt.Sprintf("INSERT INTO %s (%s) VALUES ($1)", schema.GetName(), schema.GetFields()[0].GetName()), nil
}

// Containers returns the containers that the agent was asked about, by ID.
func (a *ModuleAgent) Containers() map[string]*deployer.ContainerInfo {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.containers)
}

// reportProcesses reports one process, with ID 1, for each container. It returns an error
// where the upstream agent panics.
func (a *ModuleAgent) reportProcesses(stream grpc.BidiStreamingClient[deployer.ProcessWrapper, deployer.ContainerInfo]) error {
	// Recv reports the cause of any Send failure.
	_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_NodeName{NodeName: a.Node}})
	for {
		c, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("ReportProcess did not end with OK: %w", err)
		case !strings.Contains(c.GetId(), "://"):
			return fmt.Errorf("container ID %q names no runtime", c.GetId())
		}
		a.mu.Lock()
		a.containers[c.GetId()] = c
		a.mu.Unlock()
		report := &deployer.ProcessInfo{Container: c, ProcList: []*deployer.Process{{Id: 1}}}
		_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_Process{Process: report}})
	}
}

// Broken returns the error that ended the last stream, if any.
func (a *ModuleAgent) Broken() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.broken
}

func (a *ModuleAgent) serve(ctx context.Context, conn grpc.ClientConnInterface, info *deployer.Agent, startReporter func() error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := deployersvc.NewModuleDeployerClient(conn).DeployModule(ctx)
	if err != nil {
		return err
	}
	// Recv reports the cause of any Send failure.
	_ = stream.Send(&deployer.DeployModuleResp{Agent: info})
	if !a.NoProcesses {
		if err := startReporter(); err != nil {
			return err
		}
	}
	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := a.handleRequest(ctx, req, stream.Send); err != nil {
			return err
		}
	}
}

// handleRequest answers req as the agent's Behavior directs. An error ends the stream.
func (a *ModuleAgent) handleRequest(ctx context.Context, req *deployer.DeployModuleReq, send func(*deployer.DeployModuleResp) error) error {
	deploys := req.GetDeploy() == deployer.DeployModuleReq_DEPLOY
	if m := req.GetModule(); deploys && (m.GetEbpf() == nil || m.GetWasm().GetOutputSchema() == nil) {
		return fmt.Errorf("%w: module %s lacks a program or an output schema", ErrCrashed, req.GetModuleId())
	}
	var answer Answer
	if a.Behavior != nil {
		answer = a.Behavior(req)
	}
	if !sleep(ctx, answer.After) {
		return ctx.Err()
	}
	if answer.Dies {
		return ErrDied
	}
	resp := a.apply(req, answer.Failure)
	if answer.Silent {
		return nil
	}
	_ = send(resp) // the next Recv reports a failure
	if answer.Twice {
		_ = send(resp)
	}
	return nil
}

// apply executes req, or fails it with failure, and returns the response.
func (a *ModuleAgent) apply(req *deployer.DeployModuleReq, failure string) *deployer.DeployModuleResp {
	a.mu.Lock()
	defer a.mu.Unlock()
	id := req.GetModuleId()
	_, known := a.running[id]
	deploy := req.GetDeploy() == deployer.DeployModuleReq_DEPLOY
	switch {
	case deploy && known:
		failure = "" // already deployed
	case !deploy && !known:
		failure = errNoRecord
	case failure != "":
	case deploy:
		a.running[id] = req.GetModule()
	default:
		delete(a.running, id)
	}
	if failure != "" {
		return &deployer.DeployModuleResp{ModuleId: id, State: deployer.ModuleInstanceState_FAILED, Desc: failure}
	}
	return &deployer.DeployModuleResp{ModuleId: id, State: deployer.ModuleInstanceState_SUCCEEDED}
}
