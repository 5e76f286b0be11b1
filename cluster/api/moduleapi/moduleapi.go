//go:build linux

// Package moduleapi serves trivet.module.v1.Modules, through which operators push
// and deploy module bundles, nodes download them, and users ask questions.
package moduleapi

import (
	"context"
	"errors"
	"io"
	"io/fs"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/blobs"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/rpc/chunks"
	"trivet/proto/tricorder/module"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// Core is the part of the engine that the service uses.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	WatchSparseFrom(*fsm.Root) *fsm.Cursor
}

// Config configures a Service.
type Config struct {
	Core  Core
	Blobs *blobs.Replicator
	// Trust determines which signatures Push accepts.
	Trust modbundle.Trust
	// Access and Catalog decide the scope and the nodes of a question.
	Access  *grants.Authorizer
	Catalog catalog.Catalog
	// Builtin returns the manifest of a built-in module with the given parameters. It fails with NotFound
	// for any other name. Without it, there are no questions.
	Builtin func(name string, params map[string]string) (*modbundle.Manifest, error)
	// Stopping is closed at shutdown to end open watches.
	Stopping <-chan struct{}
}

// Service implements the Modules service.
type Service struct {
	modulesvc.UnimplementedModulesServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// receiveBundle reads up to one byte more than a bundle may have.
func receiveBundle(next func() ([]byte, error)) ([]byte, error) {
	return io.ReadAll(io.LimitReader(chunks.Reader(next), modbundle.MaxSize+1))
}

// Push verifies a bundle, stores it on a majority of the voters and then registers it.
func (s *Service) Push(in grpc.ClientStreamingServer[modulev1.PushRequest, modulev1.PushResponse]) error {
	var signature []byte
	raw, err := receiveBundle(func() ([]byte, error) {
		m, err := in.Recv()
		if len(m.GetSignature()) > 0 {
			signature = m.GetSignature()
		}
		return m.GetData(), err
	})
	if err != nil {
		return err
	}
	resp, err := s.put(in.Context(), roles.Caller(in.Context()).String(), raw, signature)
	if err != nil {
		return err
	}
	return in.SendAndClose(resp)
}

// put is Push on behalf of identity, which is empty for the leader.
func (s *Service) put(ctx context.Context, identity string, raw, signature []byte) (*modulev1.PushResponse, error) {
	b, err := modbundle.Open(raw)
	if err != nil {
		return nil, err
	}
	signer, err := s.cfg.Trust.Signer(modbundle.DigestOf(raw), signature)
	if err != nil {
		return nil, err
	}
	resp := new(modulev1.PushResponse)
	store := func() error {
		stored, err := s.cfg.Blobs.Replicate(ctx, raw)
		resp.Servers = uint32(stored)
		return err
	}
	op := &commandv1.PutBundle{
		Digest:    modbundle.DigestOf(raw).String(),
		Size:      uint64(len(raw)),
		Module:    b.Manifest.Name,
		Version:   b.Manifest.Version,
		Signature: signature,
		Signer:    signer,
	}
	if m, err := b.UpstreamModule(); err != nil {
		op.UpstreamProblem = err.Error()
	} else {
		op.UpstreamTable = m.GetWasm().GetOutputSchema().GetName()
	}
	register := func() error {
		res, err := s.cfg.Core.Propose(ctx, identity, nil, &commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: op}})
		resp.Bundle = bundleToAPI(res.GetBundle())
		return err
	}
	return resp, s.cfg.Blobs.Commit(store, register)
}

// Store saves a bundle that another server is replicating. It does not parse it,
// because a snapshot may hold bundles that this version would reject.
func (s *Service) Store(in grpc.ClientStreamingServer[modulev1.StoreRequest, modulev1.StoreResponse]) error {
	raw, err := receiveBundle(func() ([]byte, error) {
		m, err := in.Recv()
		return m.GetData(), err
	})
	if err != nil {
		return err
	}
	if len(raw) == 0 || len(raw) > modbundle.MaxSize {
		return errs.Errorf(codes.InvalidArgument, "a bundle must have 1 to %d bytes", modbundle.MaxSize)
	}
	if err := s.cfg.Blobs.Store.Put(modbundle.DigestOf(raw), raw); err != nil {
		return err
	}
	return in.SendAndClose(&modulev1.StoreResponse{ServerId: s.cfg.Blobs.Self})
}

// Pull streams a bundle, fetching it from another server if necessary.
func (s *Service) Pull(req *modulev1.PullRequest, out grpc.ServerStreamingServer[modulev1.PullResponse]) error {
	raw, err := s.readBundle(out.Context(), req.GetDigest(), req.GetLocalOnly())
	if err != nil {
		return err
	}
	row, _ := s.cfg.Core.Root().Bundle(req.GetDigest())
	if err := out.Send(&modulev1.PullResponse{Signature: row.GetSignature()}); err != nil {
		return err
	}
	_, err = chunks.Writer(func(p []byte) error { return out.Send(&modulev1.PullResponse{Data: p}) }).Write(raw)
	return err
}

// readBundle returns a bundle's content. Unless localOnly is set, it falls back to
// the other servers.
func (s *Service) readBundle(ctx context.Context, digest string, localOnly bool) ([]byte, error) {
	if !localOnly {
		return s.cfg.Blobs.Fetch(ctx, digest)
	}
	d, err := modbundle.ParseDigest(digest)
	if err != nil {
		return nil, err
	}
	raw, err := s.cfg.Blobs.Store.Get(d)
	if errors.Is(err, fs.ErrNotExist) {
		err = errs.New(codes.NotFound, blobs.ReasonMissing, "%w", err).WithHint("push it again")
	}
	return raw, err
}

// UpstreamModule returns the result of [modbundle.Bundle.UpstreamModule] for a bundle.
func (s *Service) UpstreamModule(ctx context.Context, digest string) (*module.Module, error) {
	raw, err := s.readBundle(ctx, digest, false)
	if err != nil {
		return nil, err
	}
	b, err := modbundle.Open(raw)
	if err != nil {
		return nil, err
	}
	return b.UpstreamModule()
}
