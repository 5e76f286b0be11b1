//go:build linux

package moduleapi

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

// Deploy starts a rollout, which the module's actor on the leader then drives.
func (s *Service) Deploy(ctx context.Context, req *modulev1.DeployRequest) (*modulev1.DeployResponse, error) {
	strategy := req.GetStrategy()
	m, err := s.proposeChange(ctx, req.GetName(), &commandv1.Command{Op: &commandv1.Command_StartRollout{StartRollout: &commandv1.StartRollout{
		Module:           req.GetName(),
		Digest:           req.GetDigest(),
		Selector:         req.GetSelector(),
		Waves:            strategy.GetWaves(),
		MaxUnavailable:   strategy.GetMaxUnavailable(),
		BakeTime:         int64(strategy.GetBakeTime().AsDuration()),
		FailureThreshold: strategy.GetFailureThreshold(),
		Preflight:        !strategy.GetSkipPreflight(),
	}}})
	return &modulev1.DeployResponse{Module: m}, err
}

// Undeploy stops a module on all nodes.
func (s *Service) Undeploy(ctx context.Context, req *modulev1.UndeployRequest) (*modulev1.UndeployResponse, error) {
	m, err := s.proposeChange(ctx, req.GetName(), &commandv1.Command{Op: &commandv1.Command_UndeployModule{
		UndeployModule: &commandv1.UndeployModule{Name: req.GetName()},
	}})
	return &modulev1.UndeployResponse{Module: m}, err
}

// Control pauses, resumes or aborts a module's rollout.
func (s *Service) Control(ctx context.Context, req *modulev1.ControlRequest) (*modulev1.ControlResponse, error) {
	root, _, err := s.readModule(ctx, req.GetName())
	if err != nil {
		return nil, err
	}
	rollout, ok := root.UnfinishedRollout(req.GetName())
	if !ok {
		return nil, errs.Errorf(codes.FailedPrecondition, "module %q has no rollout in progress", req.GetName()).
			WithHint("see the result of the last rollout with: trivet module list")
	}
	m, err := s.proposeChange(ctx, req.GetName(), &commandv1.Command{Op: &commandv1.Command_ControlRollout{
		ControlRollout: &commandv1.ControlRollout{Id: rollout.GetId(), State: rolloutStateFromAPI(req.GetState()), Message: req.GetMessage()},
	}})
	return &modulev1.ControlResponse{Module: m}, err
}

// Retry resets the selected instances so that they are assigned again.
func (s *Service) Retry(ctx context.Context, req *modulev1.RetryRequest) (*modulev1.RetryResponse, error) {
	root, _, err := s.readModule(ctx, req.GetName())
	if err != nil {
		return nil, err
	}
	reset := &commandv1.ResetInstances{Module: req.GetName()}
	for i := range root.InstancesOf(req.GetName()) {
		named := slices.Contains(req.GetNodes(), i.GetNode())
		failed := i.GetState() == deployer.ModuleInstanceState_FAILED
		if named || (len(req.GetNodes()) == 0 && failed) {
			reset.Items = append(reset.Items, &commandv1.ResetInstances_Item{Node: i.GetNode(), SeenModifyRevision: i.GetModifyRevision()})
		}
	}
	if len(reset.GetItems()) < len(req.GetNodes()) {
		return nil, errs.Errorf(codes.NotFound, "not all of the nodes %q have an instance of module %q", req.GetNodes(), req.GetName())
	}
	m, err := s.proposeChange(ctx, req.GetName(), &commandv1.Command{Op: &commandv1.Command_ResetInstances{ResetInstances: reset}})
	return &modulev1.RetryResponse{Module: m}, err
}

// Delete deletes an undeployed module.
func (s *Service) Delete(ctx context.Context, req *modulev1.DeleteRequest) (*modulev1.DeleteResponse, error) {
	_, err := s.cfg.Core.Propose(ctx, roles.Caller(ctx).String(), nil, &commandv1.Command{Op: &commandv1.Command_DeleteModule{
		DeleteModule: &commandv1.DeleteModule{Name: req.GetName()},
	}})
	return new(modulev1.DeleteResponse), err
}

// proposeChange commits cmd on behalf of the caller and returns the updated module.
func (s *Service) proposeChange(ctx context.Context, name string, cmd *commandv1.Command) (*modulev1.Module, error) {
	if _, err := s.cfg.Core.Propose(ctx, roles.Caller(ctx).String(), nil, cmd); err != nil {
		return nil, err
	}
	root, row, err := s.readModule(ctx, name)
	if err != nil {
		return nil, err
	}
	return moduleToAPI(root, row), nil
}

func (s *Service) readModule(ctx context.Context, name string) (*fsm.Root, *commandv1.ModuleRow, error) {
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, nil, err
	}
	row, ok := root.Module(name)
	if !ok {
		return nil, nil, errs.New(codes.NotFound, fsm.ReasonModuleNotFound, "module %q not found", name)
	}
	return root, row, nil
}

// Get returns one module.
func (s *Service) Get(ctx context.Context, req *modulev1.GetRequest) (*modulev1.GetResponse, error) {
	root, row, err := s.readModule(ctx, req.GetName())
	if err != nil {
		return nil, err
	}
	return &modulev1.GetResponse{Module: moduleToAPI(root, row)}, nil
}

// List returns all modules and bundles.
func (s *Service) List(ctx context.Context, _ *modulev1.ListRequest) (*modulev1.ListResponse, error) {
	root, err := s.cfg.Core.Read(ctx, engine.Default, 0)
	if err != nil {
		return nil, err
	}
	out := &modulev1.ListResponse{Revision: root.Revision()}
	for row := range root.Bundles {
		out.Bundles = append(out.Bundles, bundleToAPI(row))
	}
	for row := range root.Modules {
		out.Modules = append(out.Modules, moduleToAPI(root, row))
	}
	return out, nil
}
