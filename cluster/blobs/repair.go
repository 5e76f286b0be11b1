//go:build linux

package blobs

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"trivet/fsm"
	"trivet/internal/health"
	"trivet/internal/module/modbundle"
	"trivet/internal/timing/tick"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// repairInterval is how often the directory is compared with the state.
	repairInterval = time.Second
	// scrubInterval is how often the content of every bundle is verified.
	scrubInterval = time.Hour
	// maxListed limits the bundles that the health check names.
	maxListed = 3
)

// Peers gives access to the stores of the other servers. Its calls give up on a server that falls silent.
type Peers interface {
	// Others returns their IDs.
	Others() []string
	// Voters returns the IDs of the current voters, which may include this server.
	Voters() []string
	// StoreBundle uploads a bundle to a server's disk.
	StoreBundle(ctx context.Context, id string, raw []byte) error
	// ListBundles returns the digests that a server stores. It gives up soon on a
	// server that hangs.
	ListBundles(ctx context.Context, id string) ([]string, error)
	// PullBundle downloads a bundle from a server's disk.
	PullBundle(ctx context.Context, id, digest string) ([]byte, error)
}

// A Repairer keeps a copy of every registered bundle in a Store. All fields are
// required. It is safe for concurrent use.
type Repairer struct {
	Store  *Store
	Root   func() *fsm.Root
	Peers  Peers
	Logger *slog.Logger

	check atomic.Pointer[health.Check] // result of the latest pass
}

// Run replaces missing and corrupt bundles until ctx is done.
func (r *Repairer) Run(ctx context.Context) {
	var scrubbed time.Time
	for {
		if time.Since(scrubbed) > scrubInterval {
			scrubbed = time.Now()
			if err := r.Store.Scrub(ctx); err != nil {
				r.Logger.Warn("failed to verify module bundles", "err", err)
			}
		}
		root := r.Root()
		missing, err := r.repair(ctx, root)
		r.check.Store(new(describeMissing(root, missing, err)))
		if tick.Wait(ctx, repairInterval) != nil {
			return
		}
	}
}

// repair copies the bundles of root that the store lacks. It returns the bundles that are
// still missing, and the last error.
func (r *Repairer) repair(ctx context.Context, root *fsm.Root) (missing []*commandv1.BundleRow, lastErr error) {
	stored, lastErr := r.Store.List()
	for row := range root.Bundles {
		if _, ok := slices.BinarySearch(stored, row.GetDigest()); !ok {
			missing = append(missing, row)
		}
	}
	for _, id := range r.Peers.Others() {
		if len(missing) == 0 {
			break
		}
		var err error
		missing, err = r.copyOffered(ctx, id, missing)
		if err != nil {
			lastErr = fmt.Errorf("copy from server %s: %w", id, err)
		}
	}
	return missing, lastErr
}

// copyOffered copies those of rows that a server has, until the first error, and returns the rest.
func (r *Repairer) copyOffered(ctx context.Context, from string, rows []*commandv1.BundleRow) (rest []*commandv1.BundleRow, _ error) {
	offered, err := r.Peers.ListBundles(ctx, from)
	if err != nil {
		return rows, err
	}
	for i, row := range rows {
		if !slices.Contains(offered, row.GetDigest()) {
			rest = append(rest, row)
			continue
		}
		if err := r.copyBundle(ctx, from, row); err != nil {
			return append(rest, rows[i:]...), err
		}
	}
	return rest, nil
}

func (r *Repairer) copyBundle(ctx context.Context, from string, row *commandv1.BundleRow) error {
	raw, err := r.Peers.PullBundle(ctx, from, row.GetDigest())
	if err != nil {
		return err
	}
	d := modbundle.DigestOf(raw)
	if d.String() != row.GetDigest() {
		return errors.New("content does not match its digest")
	}
	if err := r.Store.Put(d, raw); err != nil {
		return err
	}
	r.Logger.Info("copied module bundle", "module", row.GetModule(), "digest", row.GetDigest(), "from", from)
	return nil
}

// Check reports the bundles that the latest pass could not copy. It is critical if no
// server has the bundle of a deployed module. The server stays ready regardless,
// because the remedy is a push.
func (r *Repairer) Check() health.Check {
	if c := r.check.Load(); c != nil {
		return *c
	}
	return health.Check{Name: "bundles", Level: health.Warning, Message: "not verified yet", Hint: "wait for the verification to finish"}
}

func describeMissing(root *fsm.Root, missing []*commandv1.BundleRow, err error) health.Check {
	c := health.Check{Name: "bundles", Level: health.OK, Message: "all module bundles are stored"}
	if len(missing) == 0 {
		return c
	}
	var names []string
	for _, row := range missing[:min(len(missing), maxListed)] {
		names = append(names, row.GetModule()+" "+row.GetVersion())
	}
	list := strings.Join(names, ", ")
	if more := len(missing) - maxListed; more > 0 {
		list += fmt.Sprintf(" and %d more", more)
	}
	c.Level = health.Warning
	if err != nil {
		c.Message, c.Hint = fmt.Sprintf("missing %s: %v", list, err), "the server keeps trying; check its disk and the other servers"
		return c
	}
	c.Message, c.Hint = "no server has "+list, "upload the bundles again with `trivet module push`"
	if slices.ContainsFunc(missing, func(row *commandv1.BundleRow) bool { return isDeployed(root, row.GetDigest()) }) {
		c.Level = health.Critical
	}
	return c
}

// isDeployed reports whether nodes run a bundle or are about to.
func isDeployed(root *fsm.Root, digest string) bool {
	for m := range root.Modules {
		if m.GetDigest() == digest && m.GetState() == deployer.ModuleState_DEPLOYED {
			return true
		}
	}
	for r := range root.Rollouts {
		if r.GetToDigest() == digest && r.GetEndedAt() == 0 {
			return true
		}
	}
	return false
}
