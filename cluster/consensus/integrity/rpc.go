//go:build linux

package integrity

import (
	"context"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/membership"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/rpc/chunks"
	peerv1 "trivet/proto/trivet/peer/v1"
)

const (
	// maxDigests limits the digests in one response.
	maxDigests = 64
	// revisionTimeout bounds the wait for a revision before sending the state.
	revisionTimeout = 2 * time.Second
	// fetchSilence bounds the wait for each chunk of the state. The receiver applies no entries meanwhile, and
	// the quorum may need it.
	fetchSilence = revisionTimeout + time.Second
)

// Client fetches digests and state over the peer API. It implements Peers.
type Client struct {
	*membership.Directory
	Replica *replica.Replica
}

// Digests returns a voter's digests at or after revision from.
func (c Client) Digests(ctx context.Context, id string, from uint64) (Report, error) {
	client, err := c.ClientOf(id)
	if err != nil {
		return Report{}, err
	}
	resp, err := client.Digests(ctx, &peerv1.DigestsRequest{FromRevision: from})
	if err != nil {
		return Report{}, err
	}
	report := Report{ID: resp.GetId(), Schema: resp.GetSchema()}
	for _, d := range resp.GetDigests() {
		at := fsm.DigestAt{Revision: d.GetRevision()}
		copy(at.Digest[:], d.GetDigest())
		report.Digests = append(report.Digests, at)
	}
	return report, nil
}

// ReplaceState replaces the local state with that of the given server.
func (c Client) ReplaceState(ctx context.Context, id string) error {
	client, err := c.ClientOf(id)
	if err != nil {
		return err
	}
	ctx, watchdog := chunks.Watch(ctx, fetchSilence)
	defer watchdog.Stop()
	return c.Replica.SwapState(func(current *fsm.Root) (io.ReadCloser, error) {
		stream, err := client.FetchState(ctx, &peerv1.FetchStateRequest{MinRevision: current.Revision()})
		if err != nil {
			return nil, fmt.Errorf("fetch state from server %s: %w", id, watchdog.Heard(err))
		}
		return io.NopCloser(chunks.Reader(func() ([]byte, error) {
			chunk, err := stream.Recv()
			return chunk.GetData(), watchdog.Heard(err)
		})), nil
	})
}

// Source provides the local digests and state to other servers' Clients.
type Source struct {
	Replica *replica.Replica
	Machine *fsm.Machine
	Monitor *Monitor
}

// Digests returns the oldest retained digests at or after revision from.
func (s Source) Digests(from uint64) *peerv1.DigestsResponse {
	resp := &peerv1.DigestsResponse{Id: s.Replica.ID(), Schema: fsm.SchemaVersion}
	digests := s.Machine.Digests(from)
	for _, at := range digests[:min(len(digests), maxDigests)] {
		resp.Digests = append(resp.Digests, &peerv1.DigestAt{Revision: at.Revision, Digest: at.Digest[:]})
	}
	return resp
}

// State returns a snapshot at or after minRevision, unless the state has diverged.
func (s Source) State(ctx context.Context, minRevision uint64) (*fsm.Snapshot, error) {
	if err := s.Monitor.Err(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, revisionTimeout)
	defer cancel()
	if err := s.Replica.WaitRevision(ctx, minRevision); err != nil {
		return nil, errs.New(codes.Unavailable, "BEHIND", "wait for revision %d: %w", minRevision, err)
	}
	return s.Machine.Snapshot(), nil
}
