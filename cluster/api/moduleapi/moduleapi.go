// Package moduleapi serves trivet.module.v1.Modules: operators push bundles and say what is to
// run, nodes and other servers get the bytes.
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

// storeTimeout bounds what the other servers may take to store a bundle.
const storeTimeout = 30 * time.Second

// ReasonMissing: no server that can be reached has the bytes of a bundle.
const ReasonMissing = "BUNDLE_MISSING"

// Core is what the handlers need of the engine.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
}

// Config of a Service.
type Config struct {
	Core  Core
	Blobs *blobs.Store
	// Trust says whose bundles are taken.
	Trust modbundle.Trust
	// Others returns the other servers.
	Others func() ([]modulesvc.ModulesClient, error)
}

// Service is the modules service.
type Service struct {
	modulesvc.UnimplementedModulesServer
	cfg Config
}

// New makes the service.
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

// Push implements the service.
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
	stored, all, err := s.spread(ctx, raw)
	if err != nil {
		return err
	}
	if stored <= all/2 {
		return errs.New(codes.Unavailable, "BUNDLE_NOT_STORED", "%d of %d servers have stored the bundle, which is no majority", stored, all).
			WithHint("push it again when more servers are there")
	}
	res, err := s.cfg.Core.Propose(ctx, authz.Caller(ctx).String(), nil, &commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: &commandv1.PutBundle{
		Digest: modbundle.DigestOf(raw).String(), Size: uint64(len(raw)), Module: b.Manifest.Name, Version: b.Manifest.Version, Signature: signature, Signer: signer,
	}}})
	if err != nil {
		return err
	}
	return in.SendAndClose(&modulev1.PushResponse{Bundle: bundleToAPI(res.GetBundle()), Servers: uint32(stored)})
}

// spread has the other servers store a bundle. It returns how many have it, this one
// included, and how many there are.
func (s *Service) spread(ctx context.Context, raw []byte) (stored, all int, err error) {
	others, err := s.cfg.Others()
	if err != nil {
		return 0, 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, storeTimeout)
	defer cancel()
	done := make(chan error, len(others))
	var wg sync.WaitGroup
	for _, x := range others {
		wg.Go(func() { done <- send(ctx, x, raw) })
	}
	wg.Wait()
	close(done)
	stored = 1
	for err := range done {
		if err == nil {
			stored++
		}
	}
	return stored, 1 + len(others), nil
}

func send(ctx context.Context, to modulesvc.ModulesClient, raw []byte) error {
	stream, err := to.Store(ctx)
	if err != nil {
		return err
	}
	_, err = chunks.Writer(func(p []byte) error { return stream.Send(&modulev1.StoreRequest{Data: p}) }).Write(raw)
	if err != nil && !errors.Is(err, io.EOF) { // whose reason comes with the answer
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

// Pull implements the service. What this server lacks it gets from another one first.
func (s *Service) Pull(req *modulev1.PullRequest, out grpc.ServerStreamingServer[modulev1.PullResponse]) error {
	raw, err := s.bytes(out.Context(), req.GetDigest(), req.GetLocalOnly())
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

// bytes returns those of a bundle; here: only if this server has them.
func (s *Service) bytes(ctx context.Context, digest string, here bool) ([]byte, error) {
	d, err := modbundle.ParseDigest(digest)
	if err != nil {
		return nil, err
	}
	raw, err := s.cfg.Blobs.Get(d)
	if errors.Is(err, fs.ErrNotExist) && !here {
		raw, err = s.fetch(ctx, d)
	}
	if errors.Is(err, fs.ErrNotExist) {
		err = errs.New(codes.NotFound, ReasonMissing, "%w", err).WithHint("push it again")
	}
	return raw, err
}

// Message returns what published agents are told of a bundle; nil: there is nothing for them
// in it.
func (s *Service) Message(ctx context.Context, digest string) (*module.Module, error) {
	raw, err := s.bytes(ctx, digest, false)
	if err != nil {
		return nil, err
	}
	b, err := modbundle.Open(raw)
	if err != nil {
		return nil, err
	}
	return b.TricorderModule(), nil
}

// fetch gets a bundle from another server, and keeps it.
func (s *Service) fetch(ctx context.Context, d modbundle.Digest) ([]byte, error) {
	others, err := s.cfg.Others()
	if err != nil {
		return nil, err
	}
	for _, x := range others {
		raw, _, err := modbundle.Receive(ctx, x, &modulev1.PullRequest{Digest: d.String(), LocalOnly: true})
		if err == nil && modbundle.DigestOf(raw) == d {
			return raw, s.cfg.Blobs.Put(d, raw)
		}
	}
	return nil, errs.New(codes.NotFound, ReasonMissing, "no server that can be reached has bundle %s", d).WithHint("push it again")
}
