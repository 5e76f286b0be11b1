//go:build linux

package membership

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/rpc/chunks"
	"trivet/internal/timing/retry"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	peerv1 "trivet/proto/trivet/peer/v1"
)

const bundlePoll = 250 * time.Millisecond

// ListBundles returns the digests of the module bundles that a member stores.
func (d *Directory) ListBundles(ctx context.Context, id string) ([]string, error) {
	return d.listBundlesAt(ctx, id, d.Address(id))
}

func (d *Directory) listBundlesAt(ctx context.Context, id, address string) ([]string, error) {
	client, err := d.pool.Client(address)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, aliveTimeout)
	defer cancel()
	resp, err := client.ListBundles(ctx, &peerv1.ListBundlesRequest{})
	if err == nil && resp.GetId() != id {
		return nil, errs.Errorf(codes.FailedPrecondition, "server at %s has ID %s, not %s", address, resp.GetId(), id)
	}
	return resp.GetDigests(), err
}

// PullBundle downloads a module bundle from a member's disk. It does not verify it.
func (d *Directory) PullBundle(ctx context.Context, id, digest string) ([]byte, error) {
	conn, err := d.pool.Conn(d.Address(id))
	if err != nil {
		return nil, err
	}
	raw, _, err := modbundle.Receive(ctx, modulesvc.NewModulesClient(conn), &modulev1.PullRequest{Digest: digest, LocalOnly: true})
	return raw, err
}

// StoreBundle uploads a module bundle to a member's disk.
func (d *Directory) StoreBundle(ctx context.Context, id string, raw []byte) error {
	address := d.Address(id)
	conn, err := d.pool.Conn(address)
	if err != nil {
		return err
	}
	ctx, watchdog := chunks.Watch(ctx, modbundle.ChunkTimeout)
	defer watchdog.Stop()
	stream, err := modulesvc.NewModulesClient(conn).Store(ctx)
	if err != nil {
		return watchdog.Heard(err)
	}
	_, err = chunks.Writer(func(p []byte) error { return watchdog.Heard(stream.Send(&modulev1.StoreRequest{Data: p})) }).Write(raw)
	if err != nil && !errors.Is(err, io.EOF) { // after io.EOF, CloseAndRecv returns the status
		return err
	}
	resp, err := stream.CloseAndRecv()
	if err == nil && resp.GetServerId() != id {
		return errs.Errorf(codes.FailedPrecondition, "server at %s has ID %s, not %s", address, resp.GetServerId(), id)
	}
	return watchdog.Heard(err)
}

// awaitBundles waits until a majority of targets stores every bundle that any reachable
// member stores. A bundle that is already lost thus cannot block a membership change.
func (m *Manager) awaitBundles(ctx context.Context, members, targets []replica.Member) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	for m.raft.LeaderTerm() != 0 {
		incomplete := m.listIncomplete(ctx, members, targets)
		majorityComplete := 2*len(incomplete) < len(targets)
		if majorityComplete && ctx.Err() == nil {
			return nil
		}
		if err := retry.Sleep(ctx, bundlePoll); err != nil {
			return errs.Errorf(codes.DeadlineExceeded, "wait for module bundles to reach %s: %w", strings.Join(incomplete, ", "), err).
				WithHint("see the bundles check of `trivet doctor`, then try again")
		}
	}
	return replica.ErrNotLeader
}

// listIncomplete returns the names of the targets that lack a bundle of another member.
// An unreachable server counts as empty.
func (m *Manager) listIncomplete(ctx context.Context, members, targets []replica.Member) []string {
	stored := make(map[string][]string)
	var available []string
	for _, member := range members {
		if digests, err := m.servers.Bundles(ctx, member.ID, member.Address); err == nil {
			stored[member.ID] = digests
			available = append(available, digests...)
		}
	}
	slices.Sort(available)
	available = slices.Compact(available)
	var names []string
	for _, target := range targets {
		if len(stored[target.ID]) < len(available) {
			names = append(names, m.servers.Name(target.ID))
		}
	}
	return names
}
