// Package moduleapi serves trivet.module.v1.Modules, through which operators push
// and deploy module bundles and nodes download them.
package moduleapi

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/authz"
	"trivet/cluster/blobs"
	"trivet/cluster/engine"
	"trivet/fsm"
	"trivet/internal/chunks"
	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/proto/tricorder/module"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// storeTimeout bounds the replication of a bundle.
const storeTimeout = 30 * time.Second

// ReasonMissing means that no reachable server has a bundle's content.
const ReasonMissing = "BUNDLE_MISSING"

// Core is the part of the engine that the service uses.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
}

// Config configures a Service.
type Config struct {
	Core  Core
	Blobs *blobs.Store
	// Trust determines which signatures Push accepts.
	Trust modbundle.Trust
	// Peers returns a client for each other server.
	Peers func() ([]modulesvc.ModulesClient, error)
}

// Service implements the Modules service.
type Service struct {
	modulesvc.UnimplementedModulesServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// receiveBundle reads a bundle chunk by chunk, validates it and stores it locally.
func (s *Service) receiveBundle(next func() ([]byte, error)) (*modbundle.Bundle, []byte, error) {
	raw, err := io.ReadAll(io.LimitReader(chunks.Reader(next), modbundle.MaxSize+1))
	if err != nil {
		return nil, nil, err
	}
	b, err := modbundle.Open(raw)
	if err != nil {
		return nil, nil, err
	}
	return b, raw, s.cfg.Blobs.Put(modbundle.DigestOf(raw), raw)
}

// Push stores a bundle on a majority of the servers and then registers it.
func (s *Service) Push(in grpc.ClientStreamingServer[modulev1.PushRequest, modulev1.PushResponse]) error {
	var signature []byte
	b, raw, err := s.receiveBundle(func() ([]byte, error) {
		m, err := in.Recv()
		if len(m.GetSignature()) > 0 {
			signature = m.GetSignature()
		}
		return m.GetData(), err
	})
	if err != nil {
		return err
	}
	signer, err := s.cfg.Trust.Signer(modbundle.DigestOf(raw), signature)
	if err != nil {
		return err
	}
	ctx := in.Context()
	stored, total, err := s.replicateBundle(ctx, raw)
	if err != nil {
		return err
	}
	if stored <= total/2 {
		return errs.New(codes.Unavailable, "BUNDLE_NOT_STORED", "bundle was stored on only %d of %d servers; a majority is required", stored, total).
			WithHint("retry when more servers are available")
	}
	res, err := s.cfg.Core.Propose(ctx, authz.Caller(ctx).String(), nil, &commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: &commandv1.PutBundle{
		Digest: modbundle.DigestOf(raw).String(), Size: uint64(len(raw)), Module: b.Manifest.Name, Version: b.Manifest.Version, Signature: signature, Signer: signer,
	}}})
	if err != nil {
		return err
	}
	return in.SendAndClose(&modulev1.PushResponse{Bundle: bundleToAPI(res.GetBundle()), Servers: uint32(stored)})
}

// replicateBundle sends a bundle to the other servers. Both counts include this
// server.
func (s *Service) replicateBundle(ctx context.Context, raw []byte) (stored, total int, err error) {
	peers, err := s.cfg.Peers()
	if err != nil {
		return 0, 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, storeTimeout)
	defer cancel()
	done := make(chan error, len(peers))
	var wg sync.WaitGroup
	for _, peer := range peers {
		wg.Go(func() { done <- sendBundle(ctx, peer, raw) })
	}
	wg.Wait()
	close(done)
	stored = 1
	for err := range done {
		if err == nil {
			stored++
		}
	}
	return stored, 1 + len(peers), nil
}

func sendBundle(ctx context.Context, to modulesvc.ModulesClient, raw []byte) error {
	stream, err := to.Store(ctx)
	if err != nil {
		return err
	}
	_, err = chunks.Writer(func(p []byte) error { return stream.Send(&modulev1.StoreRequest{Data: p}) }).Write(raw)
	if err != nil && !errors.Is(err, io.EOF) { // after io.EOF, CloseAndRecv returns the status
		return err
	}
	_, err = stream.CloseAndRecv()
	return err
}

// Store saves a bundle that another server is replicating.
func (s *Service) Store(in grpc.ClientStreamingServer[modulev1.StoreRequest, modulev1.StoreResponse]) error {
	_, _, err := s.receiveBundle(func() ([]byte, error) {
		m, err := in.Recv()
		return m.GetData(), err
	})
	if err != nil {
		return err
	}
	return in.SendAndClose(new(modulev1.StoreResponse))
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
	d, err := modbundle.ParseDigest(digest)
	if err != nil {
		return nil, err
	}
	raw, err := s.cfg.Blobs.Get(d)
	if errors.Is(err, fs.ErrNotExist) && !localOnly {
		raw, err = s.fetchFromPeers(ctx, d)
	}
	if errors.Is(err, fs.ErrNotExist) {
		err = errs.New(codes.NotFound, ReasonMissing, "%w", err).WithHint("push it again")
	}
	return raw, err
}

// TricorderModule returns the module that stock agents receive for a bundle, or nil
// if it has none.
func (s *Service) TricorderModule(ctx context.Context, digest string) (*module.Module, error) {
	raw, err := s.readBundle(ctx, digest, false)
	if err != nil {
		return nil, err
	}
	b, err := modbundle.Open(raw)
	if err != nil {
		return nil, err
	}
	return b.TricorderModule(), nil
}

// fetchFromPeers downloads a bundle from another server and stores it locally.
func (s *Service) fetchFromPeers(ctx context.Context, d modbundle.Digest) ([]byte, error) {
	peers, err := s.cfg.Peers()
	if err != nil {
		return nil, err
	}
	for _, peer := range peers {
		raw, _, err := modbundle.Receive(ctx, peer, &modulev1.PullRequest{Digest: d.String(), LocalOnly: true})
		if err == nil && modbundle.DigestOf(raw) == d {
			return raw, s.cfg.Blobs.Put(d, raw)
		}
	}
	return nil, errs.New(codes.NotFound, ReasonMissing, "no reachable server has bundle %s", d).WithHint("push it again")
}
