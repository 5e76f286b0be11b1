//go:build linux

package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/backup/archive"
	"trivet/cluster/blobs"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/rpc/chunks"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

// TempPattern matches the temporary files that a restore creates in the data
// directory. A crash can leave them behind.
const TempPattern = "incoming-*"

// Raft is the part of the replica that installs a restored state.
type Raft interface {
	LeaderTerm() uint64
	RestoreState(ctx context.Context, position replica.Position, size int64, state io.Reader) error
}

// Reader reads the replicated state at a consistency level.
type Reader interface {
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
}

// Router runs an operation on the current leader.
type Router interface {
	OnLeader(ctx context.Context, local func() error, remote func(peersvc.PeerClient) error) error
}

// Service saves and restores snapshots. All fields are required.
type Service struct {
	Server  pki.ID
	Version string
	DataDir string

	Machine *fsm.Machine
	Bundles *blobs.Replicator
	Raft    Raft
	Reader  Reader
	Router  Router
	// VerifyKeys returns an error if this server cannot use the keys in a snapshot.
	VerifyKeys func(saved *fsm.Root) error
	// RequireVersion is like [engine.Engine.RequireVersion].
	RequireVersion func(ctx context.Context, need uint32) error
	// OnRestore is called on the leader after its state has been replaced.
	OnRestore func()
	Logger    *slog.Logger
}

// Save writes an archive that contains every write acknowledged before the call,
// except for the bundles in [archive.Meta.MissingBundles].
func (s *Service) Save(ctx context.Context, w io.Writer) (archive.Meta, error) {
	if _, err := s.Reader.Read(ctx, engine.Linearizable, 0); err != nil {
		return archive.Meta{}, err
	}
	return archive.Write(w, s.Machine.Snapshot(), archive.Origin{
		Server: s.Server.Name, Version: s.Version, At: time.Now(),
		ReadBundle: func(digest string) ([]byte, error) { return s.readBundle(ctx, digest) },
	})
}

// Restore replaces the cluster state with the archive in r.
// It works on any server and verifies the whole archive before changing anything.
// The bundles reach a majority of the voters before the state refers to them.
// o.NewKeys must be set exactly if the servers have another root or keyring than the archive.
func (s *Service) Restore(ctx context.Context, r io.Reader, o fsm.RestoreOptions) (*operatorv1.RestoreSnapshotResponse, error) {
	f, err := os.CreateTemp(s.DataDir, TempPattern)
	if err != nil {
		return nil, fmt.Errorf("receive snapshot: %w", err)
	}
	defer discard(f)
	// Another kind of file is refused before its upload.
	var start bytes.Buffer
	if err := archive.CheckStart(io.TeeReader(r, &start)); err != nil {
		return nil, refuseArchive(err)
	}
	size, err := io.Copy(spareWriter{file: f, measure: health.MeasureDisk}, io.MultiReader(&start, r))
	if err != nil {
		return nil, fmt.Errorf("receive snapshot: %w", err)
	}
	a, err := s.openArchive(io.NewSectionReader(f, 0, size))
	if err != nil {
		return nil, err
	}
	current, err := s.Reader.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	if err := s.checkKeys(a.Snapshot.Root(), current, o.NewKeys); err != nil {
		return nil, err
	}
	resp := describeRestore(a, current, o)
	store := func() (err error) {
		resp.MissingBundles, err = s.storeBundles(ctx, io.NewSectionReader(f, 0, size))
		return err
	}
	var result *peerv1.RestoreResponse
	register := func() error {
		return s.Router.OnLeader(ctx, func() (err error) {
			result, err = s.install(ctx, a, o)
			return err
		}, func(c peersvc.PeerClient) (err error) {
			result, err = forward(ctx, c, io.NewSectionReader(f, 0, size), o)
			return err
		})
	}
	if err := s.Bundles.Commit(store, register); err != nil {
		return nil, err
	}
	// A majority has the new state, but this server may not, and the caller will ask it next.
	// The restore has succeeded even if the server cannot catch up.
	_, _ = s.Reader.Read(ctx, engine.Default, result.GetRevision())
	resp.Revision, resp.RestoreEpoch = result.GetRevision(), result.GetRestoreEpoch()
	resp.Bundles = uint64(len(a.Meta.Bundles) - len(resp.GetMissingBundles()))
	return resp, nil
}

// checkKeys refuses a restore that would leave the cluster unable to issue certificates,
// or that would keep keys which the operator believes to be replaced.
func (s *Service) checkKeys(saved, current *fsm.Root, newKeys bool) error {
	switch err := s.VerifyKeys(saved); {
	case err == nil && newKeys:
		return errs.Errorf(codes.FailedPrecondition, "the servers still have the root and keyring of the snapshot").
			WithHint("nothing was changed; restore on servers with a new CA, or omit --new-keys")
	case err != nil && !newKeys && saved.Lineage() != current.Lineage():
		return errs.Errorf(codes.FailedPrecondition, "the servers cannot use the keys in the snapshot: %s", errs.From(err).Message).
			WithHint("nothing was changed; give the servers the snapshot's root and latest keyring, or pass --new-keys to keep theirs")
	}
	return nil
}

// describeRestore returns the consequences of replacing current with a.
func describeRestore(a *archive.Archive, current *fsm.Root, o fsm.RestoreOptions) *operatorv1.RestoreSnapshotResponse {
	saved := a.Snapshot.Root()
	resp := &operatorv1.RestoreSnapshotResponse{
		Sessions: uint64(saved.Len(fsm.TableSessions)), Intercepts: uint64(saved.Len(fsm.TableIntercepts)),
		RevocationsLost: !current.Continues(saved),
	}
	if o.NewKeys {
		resp.Sessions, resp.Intercepts = 0, 0
	} else if resp.GetRevocationsLost() && !current.HasDistrusted(saved) {
		resp.Warnings = append(resp.Warnings, "these servers cannot know the latest denials, so all tokens and "+
			"the certificates of all users but you are revoked; users must log in again")
	}
	if resp.GetRevocationsLost() {
		resp.Warnings = append(resp.Warnings, fmt.Sprintf(
			"denials, restrictions, key rotations and policy changes made on the previous servers after %s are lost; "+
				"repeat them now, before you create tokens", a.Meta.CreatedAt.Format(time.RFC3339)))
	} else if !haveSamePolicies(current, saved) {
		resp.Warnings = append(resp.Warnings,
			"policy changes made after the snapshot were undone, which may grant access again; review `trivet admin policy list`")
	}
	return resp
}

func haveSamePolicies(a, b *fsm.Root) bool {
	equal := func(x, y *commandv1.PolicyRow) bool { return proto.Equal(x, y) }
	return slices.EqualFunc(slices.Collect(a.Policies), slices.Collect(b.Policies), equal)
}

// RestoreForwarded handles an archive sent by another server's Restore. It fails
// on a follower.
func (s *Service) RestoreForwarded(ctx context.Context, r io.Reader, o fsm.RestoreOptions) (*peerv1.RestoreResponse, error) {
	if s.Raft.LeaderTerm() == 0 {
		return nil, restoreError(replica.ErrNotLeader)
	}
	a, err := s.openArchive(r)
	if err != nil {
		return nil, err
	}
	return s.install(ctx, a, o)
}

// maxInstalls bounds how often concurrent revocations make a restore start over.
const maxInstalls = 3

// install replaces the state on the leader. Writes continue until Raft switches over,
// so it starts over if it has overwritten a revocation.
func (s *Service) install(ctx context.Context, a *archive.Archive, o fsm.RestoreOptions) (*peerv1.RestoreResponse, error) {
	snap := a.Snapshot
	for range maxInstalls {
		current := s.Machine.Root()
		s.Logger.Warn("restoring snapshot", "caller", o.Operator, "from_revision", current.Revision(), "snapshot_revision", a.Meta.Revision)
		restored, err := snap.Restored(current, o)
		if err != nil {
			return nil, err
		}
		if err := s.checkServers(ctx, a, restored.Root(), current); err != nil {
			return nil, err
		}
		resp, err := s.replaceState(ctx, restored)
		if err != nil {
			return nil, err
		}
		missed := s.Machine.MissedRevocations(current)
		if missed == nil {
			return resp, nil
		}
		o.NewKeys = false // restored has them
		if snap, err = restored.Restored(missed, o); err != nil {
			return nil, err
		}
	}
	return nil, errs.Errorf(codes.Aborted, "the snapshot was restored, but concurrent changes to identities, tokens or keys were lost").
		WithHint("repeat the denials, revocations and rotations made during the restore")
}

// checkServers refuses a state with which a server would be lost to the cluster.
func (s *Service) checkServers(ctx context.Context, a *archive.Archive, restored, current *fsm.Root) error {
	if err := s.RequireVersion(ctx, restored.CommandVersion()); err != nil {
		cause := errs.From(err).Message
		return errs.Errorf(codes.FailedPrecondition, "cannot restore the snapshot of trivet %s: %s", a.Meta.Version, cause).
			WithHint("nothing was changed; upgrade all servers first")
	}
	for server := range current.Servers {
		id := pki.ID{Cluster: s.Server.Cluster, Role: pki.RoleServer, Name: server.GetName()}
		if row, _ := restored.Identity(id.String()); row.GetDenied() {
			return errs.Errorf(codes.FailedPrecondition, "the snapshot denies server/%s, which is one of these servers", id.Name).
				WithHint("nothing was changed; replace that server with one of another name")
		}
	}
	return nil
}

// replaceState passes a state to Raft.
func (s *Service) replaceState(ctx context.Context, snap *fsm.Snapshot) (*peerv1.RestoreResponse, error) {
	f, err := os.CreateTemp(s.DataDir, TempPattern)
	if err != nil {
		return nil, fmt.Errorf("write restored state: %w", err)
	}
	defer discard(f)
	size, err := snap.WriteTo(f)
	if err != nil {
		return nil, fmt.Errorf("write restored state: %w", err)
	}
	// Raft terminates the process on an unreadable state, so do a dry run.
	if err := fsm.New(fsm.Options{RingSize: 1}).Restore(io.NewSectionReader(f, 0, size)); err != nil {
		return nil, fmt.Errorf("verify restored state: %w", err)
	}
	root := snap.Root()
	pos, epoch := root.Position(), root.Meta().GetRestoreEpoch()
	at := replica.Position{Term: pos.Term, Index: pos.Index}
	if err := s.Raft.RestoreState(ctx, at, size, io.NewSectionReader(f, 0, size)); err != nil {
		return nil, restoreError(err)
	}
	s.OnRestore()
	return &peerv1.RestoreResponse{Revision: root.Revision(), RestoreEpoch: epoch}, nil
}

// forward streams an archive to the leader.
func forward(ctx context.Context, leader peersvc.PeerClient, r io.Reader, o fsm.RestoreOptions) (*peerv1.RestoreResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := leader.Restore(ctx)
	if err != nil {
		return nil, err
	}
	err = stream.Send(&peerv1.RestoreChunk{Identity: o.Operator, OperatorCutoff: o.OperatorCutoff, NewKeys: o.NewKeys})
	if err == nil {
		err = chunks.Copy(func(p []byte) error { return stream.Send(&peerv1.RestoreChunk{Data: p}) }, r)
	}
	// After io.EOF, CloseAndRecv returns the status that ended the stream.
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("send snapshot to leader: %w", err)
	}
	return stream.CloseAndRecv()
}

func (s *Service) openArchive(r io.Reader) (*archive.Archive, error) {
	a, err := archive.Open(r)
	switch {
	case err != nil:
		return nil, refuseArchive(err)
	case a.Meta.ClusterID != s.Server.Cluster:
		return nil, errs.Errorf(codes.FailedPrecondition, "snapshot belongs to cluster %q, not %q", a.Meta.ClusterID, s.Server.Cluster).
			WithHint("nothing was changed; restore it on servers that have credentials for its cluster")
	}
	return a, nil
}

// refuseArchive returns the error for an archive that does not open.
func refuseArchive(err error) error {
	refusal := errs.Errorf(codes.InvalidArgument, "%w", err)
	if errors.Is(err, archive.ErrDamaged) {
		return refusal.WithHint("nothing was changed; use another copy of the snapshot")
	}
	return refusal.WithHint("nothing was changed; restore with the version that saved it, or a newer one")
}

func restoreError(err error) error {
	switch {
	case errors.Is(err, replica.ErrNotLeader):
		return errs.New(codes.Unavailable, "NOT_LEADER", "%w", err)
	case errors.Is(err, replica.ErrUnknownOutcome):
		return errs.New(codes.Unavailable, "UNKNOWN_OUTCOME", "%w", err).
			WithHint("restore again; a second restore undoes only the writes made since the first")
	}
	return errs.Errorf(codes.Aborted, "%w", err).WithHint("nothing was changed; try again")
}

// discard removes a temporary file. If that fails, the next start removes it.
func discard(f *os.File) {
	_ = f.Close()
	_ = os.Remove(f.Name())
}
