//go:build linux

package operatorapi

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/internal/config/settings"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// PutConfig creates or replaces a configuration entry.
func (s *Service) PutConfig(ctx context.Context, req *operatorv1.PutConfigRequest) (*operatorv1.PutConfigResponse, error) {
	if err := settings.Check(req.GetKey(), req.GetValue()); err != nil {
		return nil, err
	}
	res, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{
		Key: req.GetKey(), Value: req.GetValue(), IfModifyRevision: req.IfModifyRevision,
	}}})
	return &operatorv1.PutConfigResponse{Revision: res.GetRevision()}, err
}

// ListConfig lists configuration keys without their values.
func (s *Service) ListConfig(ctx context.Context, req *operatorv1.ListConfigRequest) (*operatorv1.ListConfigResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	out := &operatorv1.ListConfigResponse{Revision: root.Revision()}
	out.Keys, out.NextPageToken, err = paginate(root.Configs, req.GetPage(), (*commandv1.ConfigRow).GetKey,
		func(row *commandv1.ConfigRow) (*operatorv1.ConfigKey, bool) {
			return &operatorv1.ConfigKey{
				Key:            row.GetKey(),
				ModifyRevision: row.GetModifyRevision(),
				Bytes:          uint64(len(row.GetValue())),
			}, true
		})
	return out, err
}

// DeleteConfig deletes a key. A missing key is not an error unless the request has
// a precondition.
func (s *Service) DeleteConfig(ctx context.Context, req *operatorv1.DeleteConfigRequest) (*operatorv1.DeleteConfigResponse, error) {
	res, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_DeleteConfig{DeleteConfig: &commandv1.DeleteConfig{
		Key: req.GetKey(), IfModifyRevision: req.IfModifyRevision,
	}}})
	return &operatorv1.DeleteConfigResponse{Revision: res.GetRevision()}, err
}

// GetConfig returns a configuration entry.
func (s *Service) GetConfig(ctx context.Context, req *operatorv1.GetConfigRequest) (*operatorv1.GetConfigResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	row, ok := root.Config(req.GetKey())
	if !ok {
		return nil, errs.Errorf(codes.NotFound, "setting %q not found", req.GetKey()).
			WithHint("run `trivet admin get` to list the settings")
	}
	return &operatorv1.GetConfigResponse{
		Key:            row.GetKey(),
		Value:          row.GetValue(),
		ModifyRevision: row.GetModifyRevision(),
		Revision:       root.Revision(),
	}, nil
}
