//go:build linux

package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/backup/archive"
	"trivet/cluster/blobs"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// TempPattern matches the temporary files that a restore creates in the data
// directory. A crash can leave them behind.
const TempPattern = "incoming-*"

// Core is the part of the engine that this package uses.
type Core interface {
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	RequireVersion(ctx context.Context, need uint32) error
}

// Service saves and restores snapshots. All fields are required.
type Service struct {
	Server  pki.ID
	Version string
	DataDir string

	Machine *fsm.Machine
	Bundles *blobs.Replicator
	Core    Core
	// VerifyKeys returns an error if this server cannot use the keys in a snapshot.
	VerifyKeys func(saved *fsm.Root) error
	// CheckRevoked returns an error if a snapshot denies the owner of a chain, or revokes it.
	CheckRevoked func(saved *fsm.Root, chain []*x509.Certificate) error
	Logger       *slog.Logger
}

// Save writes an archive that contains every write acknowledged before the call,
// except for the bundles in [archive.Meta.MissingBundles].
func (s *Service) Save(ctx context.Context, w io.Writer) (archive.Meta, error) {
	if _, err := s.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return archive.Meta{}, err
	}
	return archive.Write(w, s.Machine.Snapshot(), archive.Origin{
		Server: s.Server.Name, Version: s.Version, At: time.Now(),
		ReadBundle: func(digest string) ([]byte, error) { return s.readBundle(ctx, digest) },
	})
}

// RestoreOptions describe a restore.
type RestoreOptions struct {
	// NewKeys must be set exactly if the servers have another root or keyring than the archive. It discards the
	// archive's keys, tokens and sessions.
	NewKeys bool
	// Operator is the URI of who restores, and Chain has their certificates.
	Operator string
	Chain    []*x509.Certificate
}

// Restore replaces the cluster state with the archive in r.
// It works on any server and verifies the whole archive before changing anything.
// The bundles reach a majority of the voters before the state refers to them.
func (s *Service) Restore(ctx context.Context, r io.Reader, o RestoreOptions) (*operatorv1.RestoreSnapshotResponse, error) {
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
	current, err := s.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	saved := a.Snapshot.Root()
	if err := cmp.Or(s.checkKeys(saved, current, o.NewKeys), s.checkOperator(saved, current, o), s.checkVersion(ctx, a)); err != nil {
		return nil, err
	}
	resp := describeRestore(a, current, o)
	store := func() (err error) {
		resp.MissingBundles, err = s.storeBundles(ctx, io.NewSectionReader(f, 0, size))
		return err
	}
	install := func() (err error) {
		resp.Revision, err = s.install(ctx, a, current, o)
		return err
	}
	if err := s.Bundles.Commit(store, install); err != nil {
		return nil, err
	}
	resp.RestoreEpoch = s.Machine.Root().Meta().GetRestoreEpoch()
	resp.Bundles = uint64(len(a.Meta.Bundles) - len(resp.GetMissingBundles()))
	return resp, nil
}

// checkOperator refuses a caller whom the snapshot keeps out, if the servers cannot know better.
func (s *Service) checkOperator(saved, current *fsm.Root, o RestoreOptions) error {
	if current.Continues(saved) {
		return nil
	}
	// A Kubernetes user gets a new certificate by asking, so only a denial keeps one out.
	id, _ := pki.ParseID(o.Operator) // the zero value is no such user
	if row, _ := saved.Identity(o.Operator); id.IsKubernetes() && !row.GetDenied() {
		return nil
	}
	if err := s.CheckRevoked(saved, o.Chain); err != nil {
		e := errs.From(err)
		return errs.New(e.Code, e.Reason, "according to the snapshot, %s", e.Message).
			WithHint("nothing was changed; another operator must restore it")
	}
	return nil
}

// checkVersion refuses a restore that some server could not apply.
func (s *Service) checkVersion(ctx context.Context, a *archive.Archive) error {
	need, _ := fsm.MinVersion(&commandv1.Command{Op: new(commandv1.Command_RestoreState)})
	if err := s.Core.RequireVersion(ctx, max(need, a.Snapshot.Root().CommandVersion())); err != nil {
		cause := errs.From(err).Message
		return errs.Errorf(codes.FailedPrecondition, "cannot restore the snapshot of trivet %s: %s", a.Meta.Version, cause).
			WithHint("nothing was changed; upgrade all servers first")
	}
	return nil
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
func describeRestore(a *archive.Archive, current *fsm.Root, o RestoreOptions) *operatorv1.RestoreSnapshotResponse {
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

// install passes the archive's state through the log, and returns the revision at which it has replaced current.
func (s *Service) install(ctx context.Context, a *archive.Archive, current *fsm.Root, o RestoreOptions) (uint64, error) {
	s.Logger.Warn("restoring snapshot", "caller", o.Operator, "from_revision", current.Revision(), "snapshot_revision", a.Meta.Revision)
	op := &commandv1.RestoreState{Upload: uuid.NewString(), IfRestoreEpoch: current.Meta().GetRestoreEpoch(), NewKeys: o.NewKeys}
	if len(o.Chain) > 0 {
		op.OperatorCutoff = pki.Generation(o.Chain[0])
	}
	parts, err := a.Snapshot.Stage(op.GetUpload())
	if err != nil {
		return 0, err
	}
	for _, part := range parts {
		if _, err := s.Core.Propose(ctx, o.Operator, nil, part); err != nil {
			return 0, withHint(err, "nothing was changed; repeat the restore")
		}
	}
	cmd := &commandv1.Command{Version: fsm.CommandVersion, Identity: o.Operator, Op: &commandv1.Command_RestoreState{RestoreState: op}}
	// A bug that the snapshot triggers then fails this call, and halts no server.
	if _, err := s.Machine.Root().Preview(cmd, time.Now().UnixNano()); err != nil {
		return 0, err
	}
	res, err := s.Core.Propose(ctx, o.Operator, nil, cmd)
	if err != nil {
		return 0, withHint(err, "restore again; a second restore undoes only the writes made since the first")
	}
	return res.GetRevision(), nil
}

// withHint replaces the hint of a write that failed for lack of a leader. That one is meant for programs.
func withHint(err error, hint string) error {
	if errs.Code(err) != codes.Unavailable {
		return err
	}
	return errs.New(codes.Unavailable, errs.Reason(err), "%w", err).WithHint("%s", hint)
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

// discard removes a temporary file. If that fails, the next start removes it.
func discard(f *os.File) {
	_ = f.Close()
	_ = os.Remove(f.Name())
}
