//go:build linux

package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
	nodev1 "trivet/proto/trivet/node/v1"
)

// Error reasons returned by [FenceStore.Accept].
const (
	// ReasonForeignCluster means that a desired state comes from another cluster.
	ReasonForeignCluster = "FOREIGN_CLUSTER"
	// ReasonStaleFence means that a newer desired state has already been accepted.
	ReasonStaleFence = "STALE_FENCE"
)

// stateFile holds the last desired state in the node's state directory. It is binary, because JSON
// can make the pods' specs six times as large.
const stateFile = "desired-state.pb"

// CompareFences orders two fences of the same cluster.
func CompareFences(a, b *nodev1.Fence) int {
	return cmp.Or(
		cmp.Compare(a.GetRestoreEpoch(), b.GetRestoreEpoch()),
		cmp.Compare(a.GetTerm(), b.GetTerm()),
		cmp.Compare(a.GetRevision(), b.GetRevision()),
	)
}

// A FenceStore keeps the desired state with the highest fence in memory and on
// disk, without its intercepts: they are secret and change often. It is safe for
// concurrent use.
type FenceStore struct {
	path string

	mu     sync.Mutex
	last   *nodev1.DesiredState // guarded by mu; never modified in place
	stored *nodev1.DesiredState // guarded by mu; the state last passed to fsutil.Save, except for its revision
}

// OpenFenceStore loads the store in dir. A corrupt file is an error, because stale
// states could not be detected without it.
func OpenFenceStore(dir string) (*FenceStore, error) {
	s := &FenceStore{path: filepath.Join(dir, stateFile)}
	data, err := os.ReadFile(s.path)
	if errors.Is(err, fs.ErrNotExist) {
		return s, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read desired state: %w", err)
	}
	desired := &nodev1.DesiredState{}
	err = proto.Unmarshal(data, desired)
	if err == nil && desired.GetFence().GetClusterId() == "" {
		err = errors.New("it has no fence") // an empty file is a valid message
	}
	if err != nil {
		return nil, errs.Errorf(codes.DataLoss, "parse desired state %s: %w", s.path, err).
			WithHint("remove the file; the node will then accept the next state from any manager")
	}
	s.last, s.stored = desired, desired
	return s, nil
}

// DiscardForeignState deletes the desired state in dir unless it is from cluster.
func DiscardForeignState(dir, cluster string) error {
	s, err := OpenFenceStore(dir)
	if err != nil || s.last == nil || s.last.GetFence().GetClusterId() == cluster {
		return err
	}
	return os.Remove(s.path)
}

// Last returns the newest accepted state, or nil. The caller must not modify it.
func (s *FenceStore) Last() *nodev1.DesiredState {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.last
}

// Accept stores desired unless it fails with ReasonForeignCluster or
// ReasonStaleFence. Any other error means that the state was accepted but could not
// be persisted. The caller must not modify desired afterward.
func (s *FenceStore) Accept(desired *nodev1.DesiredState) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	fence, last := desired.GetFence(), s.last.GetFence()
	if fence.GetClusterId() == "" {
		return errs.New(codes.InvalidArgument, ReasonStaleFence, "desired state has no cluster ID")
	}
	if last != nil {
		if fence.GetClusterId() != last.GetClusterId() {
			return errs.New(codes.FailedPrecondition, ReasonForeignCluster,
				"desired state is from cluster %s, but this node belongs to %s",
				fence.GetClusterId(), last.GetClusterId()).
				WithHint("to move the node to the other cluster, stop it and remove %s", s.path)
		}
		if CompareFences(fence, last) < 0 {
			return errs.New(codes.Aborted, ReasonStaleFence,
				"desired state (epoch %d, term %d, revision %d) is older than (%d, %d, %d)",
				fence.GetRestoreEpoch(), fence.GetTerm(), fence.GetRevision(),
				last.GetRestoreEpoch(), last.GetTerm(), last.GetRevision())
		}
	}
	s.last = withFence(desired, fence)
	if s.stored == nil || !equalExceptRevision(s.last, s.stored) {
		state := s.last
		if err := fsutil.Save(s.path, func() error { return s.persist(state) }); err != nil {
			return err
		}
	}
	s.stored = s.last
	return nil
}

// withFence returns a shallow copy of desired that has another fence and no intercepts.
func withFence(desired *nodev1.DesiredState, fence *nodev1.Fence) *nodev1.DesiredState {
	out := new(nodev1.DesiredState)
	desired.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		out.ProtoReflect().Set(field, v)
		return true
	})
	out.Fence, out.Intercepts = fence, nil
	return out
}

// equalExceptRevision compares two states that have fences.
func equalExceptRevision(a, b *nodev1.DesiredState) bool {
	fence := proto.CloneOf(a.GetFence())
	fence.Revision = b.GetFence().GetRevision()
	a, b = withFence(a, fence), withFence(b, b.GetFence())
	if slices.Equal(a.GetAgents(), b.GetAgents()) {
		a.Agents, b.Agents = nil, nil // which spares comparing the specs of all pods
	}
	return proto.Equal(a, b)
}

// persist atomically replaces the file. During an upgrade two traffic processes
// write it, and the higher fence wins.
func (s *FenceStore) persist(desired *nodev1.DesiredState) error {
	data, err := proto.Marshal(desired)
	if err != nil {
		return fmt.Errorf("encode desired state: %w", err)
	}
	lock, err := fsutil.Lock(context.Background(), s.path+".lock")
	if err != nil {
		return err
	}
	defer lock.Close()
	if stored, err := readFence(s.path); err == nil && CompareFences(stored, desired.GetFence()) > 0 {
		return nil
	}
	return fsutil.WriteFile(s.path, data, 0o600)
}

// readFence returns the fence of the state in a file, without decoding the specs of all pods.
func readFence(path string) (*nodev1.Fence, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	const fenceField = 1
	for len(data) > 0 {
		number, _, n := protowire.ConsumeField(data)
		if n < 0 {
			return nil, protowire.ParseError(n)
		}
		if number == fenceField {
			state := new(nodev1.DesiredState)
			err := proto.Unmarshal(data[:n], state)
			return state.GetFence(), err
		}
		data = data[n:]
	}
	return nil, nil
}
