// Package deployerapi serves the published tricorder.deployer.servicepb.ModuleDeployer: the
// stream on which an agent hears which modules it is to run.
//
// Any server takes the stream. It says first everything that is wanted of the agent, because an
// agent cannot say what it has; agents take the same a second time without doing anything. An
// order is on record before it is sent, so that no answer can come before the question, and an
// answer counts only for the order that was sent last. Published agents, which have no
// certificates, are served on a listener of their own, see published.go.
package deployerapi

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/actors"
	"trivet/cluster/authz"
	"trivet/cluster/engine"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
	"trivet/proto/tricorder/moduletype"
	commandv1 "trivet/proto/trivet/command/v1"
)

// busyRetryDelay is the pause before resending requests that a busy node rejected.
const busyRetryDelay = time.Second

// Core is what the handler needs of the engine.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// Config of a Service.
type Config struct {
	Core Core
	// Registry and View know which nodes are connected.
	Registry *presence.Registry
	View     *presence.View
	// Message returns the published module in a bundle; nil: there is none.
	Message func(ctx context.Context, digest string) (*module.Module, error)
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
	Logger   *slog.Logger
}

// Service is the deployer.
type Service struct {
	deployersvc.UnimplementedModuleDeployerServer
	cfg Config
}

// New makes the service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// agent is one with its stream.
type agent struct {
	*Service
	stream grpc.BidiStreamingServer[deployer.DeployModuleResp, deployer.DeployModuleReq]
	// node is its name, who its identity.
	node, who string
	// published is nil for agents of trivet's nodes.
	published *published
	// busy is signaled when the node rejects a request for lack of mailbox space.
	busy chan struct{}

	mu     sync.Mutex
	orders map[string]*orders // guarded by mu; by module
	asked  map[string]bool    // guarded by mu; rollouts that it was asked about
}

// orders are the generations that were sent on a stream about one module. An agent answers them
// one after the other, and may have something to say of the last one later.
type orders struct {
	sent, answered uint64
	open           []uint64
}

// of is called with mu held.
func (a *agent) of(module string) *orders {
	o := a.orders[module]
	if o == nil {
		o = new(orders)
		a.orders[module] = o
	}
	return o
}

// answered returns the generation that a word about a module is about; 0: one that nobody waits
// for. ok is false if the agent was told nothing about it.
func (a *agent) answered(module string) (generation uint64, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	o := a.orders[module]
	if o == nil {
		return 0, false
	}
	if len(o.open) > 0 {
		o.answered, o.open = o.open[0], o.open[1:]
	}
	return o.answered, true
}

// unsent says whether a generation has to be sent, and notes that it is.
func (a *agent) unsent(i *commandv1.InstanceRow) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	o := a.of(i.GetModule())
	if i.GetState() == deployer.ModuleInstanceState_INIT || o.sent == i.GetGeneration() {
		return false
	}
	o.sent, o.open = i.GetGeneration(), append(o.open, i.GetGeneration())
	return true
}

// DeployModule implements the contract.
func (s *Service) DeployModule(stream grpc.BidiStreamingServer[deployer.DeployModuleResp, deployer.DeployModuleReq]) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	me := authz.Caller(ctx)
	if first.GetAgent() == nil {
		return errs.New(codes.InvalidArgument, "MISSING_FIELD", "the first message does not say which agent it is")
	}
	a := &agent{
		Service: s, stream: stream, node: me.Name, who: me.String(),
		orders: make(map[string]*orders), asked: make(map[string]bool), busy: make(chan struct{}, 1),
	}
	if name := first.GetAgent().GetNodeName(); authz.Confined(ctx) != nil {
		a.node = authz.CompatNode(name)
		leave, err := a.arrive(ctx, first.GetAgent())
		if err != nil {
			return err
		}
		defer leave(false)
	} else if name != me.Name {
		return errs.New(codes.PermissionDenied, "NOT_YOUR_NAME", "the certificate is for node %q, the agent is on %q", me.Name, name).
			WithHint("set the node's name to that in its certificate")
	}
	closeStream := s.cfg.Registry.OpenOwner(actors.ModuleStreamID(a.node))
	defer closeStream(false)
	answers := make(chan error, 1)
	go func() { answers <- a.hear(ctx) }()
	return a.tell(ctx, answers)
}

// tell says what is wanted whenever that changes, until the answers end.
func (a *agent) tell(ctx context.Context, answers <-chan error) error {
	root := a.cfg.Core.Root()
	cur := a.cfg.Core.WatchFrom(root)
	var resend <-chan time.Time
	for {
		if err := a.order(ctx, root); err != nil {
			return err
		}
		if err := a.say(root); err != nil {
			return err
		}
		if err := a.ask(root); err != nil {
			return err
		}
		for again := false; !again; {
			select {
			case err := <-answers:
				return err
			case <-cur.Wait():
			case <-a.busy:
				if resend == nil {
					resend = time.After(busyRetryDelay)
				}
			case <-resend:
				resend, again = nil, true
			case <-ctx.Done():
				return ctx.Err()
			case <-a.cfg.Stopping:
				return errs.New(codes.Unavailable, "SERVER_STOPPING", "this server is shutting down").WithHint("reconnect to another server")
			}
			batch := cur.Next()
			root = batch.Root
			again = again || batch.Resync || slices.ContainsFunc(batch.Events, concernsModules)
		}
	}
}

func concernsModules(e fsm.Event) bool {
	return e.Table == fsm.TableModules || e.Table == fsm.TableInstances || e.Table == fsm.TableRollouts || e.Table == fsm.TableNodes
}

// order puts on record what the agent is about to be told. What comes of it is in the next
// state.
func (a *agent) order(ctx context.Context, root *fsm.Root) error {
	if _, ok := root.Node(a.node); !ok {
		return nil // its other stream is about to say what it is
	}
	for m := range root.Modules {
		digest, due := root.PendingAssignment(m.GetName(), a.node)
		if !due {
			continue
		}
		_, err := a.cfg.Core.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_AssignInstances{AssignInstances: &commandv1.AssignInstances{
			Module: m.GetName(), Generation: m.GetGeneration(), Digest: digest, Nodes: []string{a.node},
		}}})
		switch errs.Code(err) {
		case codes.OK:
		case codes.Aborted, codes.FailedPrecondition, codes.NotFound:
			// Something else is wanted by now, which the next state says.
			a.cfg.Logger.Debug("an order for a module has been overtaken", "node", a.node, "module", m.GetName(), "err", err)
		default:
			return err
		}
	}
	return nil
}

// say sends the orders on record that this stream has not seen.
func (a *agent) say(root *fsm.Root) error {
	if a.isReplaced(root) {
		return nil
	}
	for i := range root.InstancesOn(a.node) {
		if !a.unsent(i) {
			continue
		}
		req, err := request(root, i)
		if err == nil && a.published != nil {
			err = a.adapt(i, req)
		}
		if err != nil {
			return err
		}
		if err := a.stream.Send(req); err != nil {
			return err
		}
	}
	return nil
}

// request is an order as the contract has it.
func request(root *fsm.Root, i *commandv1.InstanceRow) (*deployer.DeployModuleReq, error) {
	if i.GetDesiredState() != deployer.ModuleState_DEPLOYED {
		return &deployer.DeployModuleReq{ModuleId: i.GetModule(), Deploy: deployer.DeployModuleReq_UNDEPLOY}, nil
	}
	return deploy(root, i.GetModule(), i.GetModule(), i.GetDigest(), modbundle.Assignment{Generation: i.GetGeneration()})
}

// deploy is an order for a bundle. The answer comes under the id.
func deploy(root *fsm.Root, id, name, digest string, order modbundle.Assignment) (*deployer.DeployModuleReq, error) {
	var err error
	if order.Digest, err = modbundle.ParseDigest(digest); err != nil {
		return nil, err
	}
	b, _ := root.Bundle(digest)
	order.Size = int64(b.GetSize())
	// Revisions begin anew only when a state is restored.
	order.Term, order.Revision = root.Meta().GetRestoreEpoch(), order.Generation
	return &deployer.DeployModuleReq{
		ModuleId: id, Deploy: deployer.DeployModuleReq_DEPLOY,
		Module: &module.Module{Name: name, Ebpf: &moduleebpf.Program{Fmt: moduletype.Format_BINARY, Code: order.String()}},
	}, nil
}

// hear takes the agent's answers until there are no more.
func (a *agent) hear(ctx context.Context) error {
	for {
		r, err := a.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if state := r.GetState(); state != deployer.ModuleInstanceState_SUCCEEDED && state != deployer.ModuleInstanceState_FAILED {
			continue // it is about to
		}
		cmd, err := a.report(r)
		if err != nil {
			return err
		}
		if cmd == nil {
			continue
		}
		_, err = a.cfg.Core.Propose(ctx, a.who, nil, cmd)
		if err := unlessOvertaken(err); err != nil {
			return err
		}
	}
}

// unlessOvertaken passes an error on, unless it only says that an answer came too late.
func unlessOvertaken(err error) error {
	switch errs.Code(err) {
	case codes.Aborted, codes.NotFound, codes.InvalidArgument:
		return nil
	}
	return err
}

// report is what an agent's answer means; nil: nobody waits for it.
func (a *agent) report(r *deployer.DeployModuleResp) (*commandv1.Command, error) {
	busy := a.published == nil && strings.HasPrefix(r.GetDesc(), modbundle.BusyPrefix)
	if a.finishPreflight(r.GetModuleId()) {
		if busy {
			a.scheduleResend(r.GetModuleId(), 0)
			return nil, nil
		}
		return checked(a.node, r), nil
	}
	generation, ok := a.answered(r.GetModuleId())
	if !ok {
		return nil, errs.New(codes.InvalidArgument, "NOT_ASKED", "the agent answers about module %q, which it was told nothing about", r.GetModuleId())
	}
	if busy {
		a.scheduleResend(r.GetModuleId(), generation)
	}
	if busy || generation == 0 {
		return nil, nil
	}
	return &commandv1.Command{Op: &commandv1.Command_ReportInstance{ReportInstance: &commandv1.ReportInstance{
		Module: r.GetModuleId(), Node: a.node, Generation: generation, State: a.stateOf(r), Message: r.GetDesc(),
	}}}, nil
}

// scheduleResend marks a request as unsent and wakes the send loop. The id is a
// module name or, for a pre-flight check, a rollout ID. If the node stays busy,
// the module's actor eventually times the request out.
func (a *agent) scheduleResend(id string, generation uint64) {
	a.cfg.Logger.Debug("node is busy; resending module request", "node", a.node, "id", id)
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.asked, id)
	if o := a.orders[id]; o != nil && o.sent == generation {
		o.sent = 0
	}
	select {
	case a.busy <- struct{}{}:
	default:
	}
}
