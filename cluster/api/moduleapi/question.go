//go:build linux

package moduleapi

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/actors"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/config"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modscope"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

// renewalInterval is how often a renewal that changes nothing is written to the log.
const renewalInterval = actors.QuestionLease / 4

// Ask starts or renews a question, unless a deployment has its rows.
func (s *Service) Ask(ctx context.Context, req *modulev1.AskRequest) (*modulev1.AskResponse, error) {
	if req.GetRenew() {
		return s.renewQuestion(ctx, req)
	}
	root, err := s.cfg.Core.Read(ctx, engine.Latest, 0)
	if err != nil {
		return nil, err
	}
	// Only a question can have parameters of its own.
	var deployment fsm.Placement
	if len(req.GetParams()) == 0 {
		deployment = findDeployment(root, req.GetModule())
	}
	if covers(root, deployment, selection{scope: toScope(req)}) && len(deployment.GetSelector()) == 0 {
		return new(modulev1.AskResponse), nil
	}
	op, pods, err := s.planQuestion(ctx, root, req)
	isUnknown := errs.Reason(err) == fsm.ReasonModuleNotFound && len(req.GetParams()) == 0
	switch {
	case isUnknown, err != nil && deployment != nil, err == nil && covers(root, deployment, pods):
		return new(modulev1.AskResponse), nil // the nodes have what there is
	case err != nil:
		return nil, err
	}
	return s.putQuestion(ctx, op, pods)
}

// planQuestion returns the command that starts a question, if the caller may ask it.
func (s *Service) planQuestion(ctx context.Context, root *fsm.Root, req *modulev1.AskRequest) (*commandv1.PutQuestion, selection, error) {
	if err := s.checkBuiltin(ctx, req); err != nil {
		return nil, selection{}, err
	}
	limit, err := readQuestionLimit(root, req.GetModule())
	if err != nil {
		return nil, selection{}, err
	}
	pods, err := s.selectPods(ctx, root, req)
	switch {
	case err != nil:
	case req.GetDuration().AsDuration() > limit:
		err = errs.Errorf(codes.FailedPrecondition, "a module that is not deployed may run for at most %s", config.Duration(limit)).
			WithHint("an operator can deploy it, or raise the setting %s", settings.KeyQuestionLimit)
	case len(pods.nodes) == 0:
		err = pods.unserved // without pods, the question waits for one
	}
	return &commandv1.PutQuestion{Id: req.GetId(), Module: req.GetModule(), Params: req.GetParams(), Duration: int64(limit)}, pods, err
}

// findDeployment returns where a module runs or is being rolled out, or nil.
func findDeployment(root *fsm.Root, name string) fsm.Placement {
	if m, _ := root.Module(name); m.GetState() == deployer.ModuleState_DEPLOYED {
		return m
	}
	if rollout, ok := root.UnfinishedRollout(name); ok {
		return rollout
	}
	return nil
}

// covers reports whether a deployment, which may be nil, records the selected pods.
func covers(root *fsm.Root, deployment fsm.Placement, pods selection) bool {
	isLeftOut := func(name string) bool {
		node, _ := root.Node(name)
		return !fsm.SelectsNode(deployment.GetSelector(), node)
	}
	return deployment != nil && modscope.Covers(deployment.GetScope(), pods.scope) && !slices.ContainsFunc(pods.nodes, isLeftOut)
}

// checkBuiltin returns an error unless the caller may run the module with its parameters.
func (s *Service) checkBuiltin(ctx context.Context, req *modulev1.AskRequest) error {
	if s.cfg.Builtin == nil {
		return errs.New(codes.NotFound, fsm.ReasonModuleNotFound, "this server has no built-in modules")
	}
	m, err := s.cfg.Builtin(req.GetModule(), req.GetParams())
	if err != nil || roles.Caller(ctx).Role == pki.RoleOperator {
		return err
	}
	readsTLS := m.Decoder == modbundle.RequestsDecoder && !m.IgnoresTLS()
	switch {
	case !m.Observable:
		return errs.Errorf(codes.PermissionDenied, "only operators may run module %s, because it is not observable", m.Name)
	case readsTLS:
		return errs.Errorf(codes.PermissionDenied, "only operators may set the parameter %s, because its probes trust every pod of a node",
			modbundle.TLSParam)
	}
	return nil
}

// readQuestionLimit returns the time limit of questions, or an error if they are turned off.
func readQuestionLimit(root *fsm.Root, module string) (time.Duration, error) {
	limit := settings.DefaultQuestionLimit
	if row, ok := root.Config(settings.KeyQuestionLimit); ok {
		limit, _ = settings.ParseQuestionLimit(row.GetValue()) // validated on write
	}
	if limit == 0 {
		return 0, errs.Errorf(codes.FailedPrecondition,
			"this cluster runs only deployed modules, because %s is 0", settings.KeyQuestionLimit).
			WithHint("an operator can change that setting, or run: trivet module deploy %s", errs.ShellQuote(module))
	}
	return limit, nil
}

// renewQuestion checks the caller's grants again, and follows the pods.
func (s *Service) renewQuestion(ctx context.Context, req *modulev1.AskRequest) (*modulev1.AskResponse, error) {
	root := s.cfg.Core.Root()
	row, _ := root.Question(req.GetId())
	_, err := readQuestionLimit(root, req.GetModule())
	var pods selection
	if err == nil {
		pods, err = s.selectPods(ctx, root, req)
	}
	switch {
	case errs.Code(err) == codes.NotFound && row != nil:
		pods.scope = row.GetScope() // the workload may return
	case err != nil:
		return nil, err // the caller ends the question, or else its lease does
	}
	isNew := func(node string) bool { return !slices.Contains(row.GetNodes(), node) }
	isCurrent := proto.Equal(row.GetScope(), pods.scope) && !slices.ContainsFunc(pods.nodes, isNew)
	isRecent := time.Since(time.Unix(0, row.GetRenewedAt())).Abs() < renewalInterval
	if isCurrent && isRecent && row.GetCreatedBy() == roles.Caller(ctx).String() {
		return pods.answer(row), nil
	}
	return s.putQuestion(ctx, &commandv1.PutQuestion{Id: req.GetId(), Module: req.GetModule()}, pods)
}

// putQuestion completes op with pods, and proposes it.
func (s *Service) putQuestion(ctx context.Context, op *commandv1.PutQuestion, pods selection) (*modulev1.AskResponse, error) {
	op.Scope, op.Nodes = pods.scope, pods.nodes
	cmd := &commandv1.Command{Op: &commandv1.Command_PutQuestion{PutQuestion: op}}
	res, err := s.cfg.Core.Propose(ctx, roles.Caller(ctx).String(), nil, cmd)
	return pods.answer(res.GetQuestion()), err
}

// EndQuestion ends a question.
func (s *Service) EndQuestion(ctx context.Context, req *modulev1.EndQuestionRequest) (*modulev1.EndQuestionResponse, error) {
	_, err := s.cfg.Core.Propose(ctx, roles.Caller(ctx).String(), nil, &commandv1.Command{Op: &commandv1.Command_EndQuestion{
		EndQuestion: &commandv1.EndQuestion{Id: req.GetId()},
	}})
	return new(modulev1.EndQuestionResponse), err
}
