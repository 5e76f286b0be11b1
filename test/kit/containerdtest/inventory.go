//go:build linux

package containerdtest

import (
	"context"
	"slices"
	"testing"

	"github.com/containerd/containerd/v2/core/content"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/errdefs"
)

// Inventory returns a sorted list of the blobs (including partial ones), images,
// leases, snapshots and containers in a namespace, with each container's status.
func (d *Daemon) Inventory(t testing.TB, namespace string) []string {
	t.Helper()
	ctx := In(t, namespace)
	var out []string
	add := func(kind, name string) { out = append(out, kind+" "+name) }
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("list containerd resources: %v", err)
		}
	}
	blobs := d.Client.ContentStore()
	check(blobs.Walk(ctx, func(i content.Info) error { add("blob", i.Digest.String()); return nil }))
	ingests, err := blobs.ListStatuses(ctx)
	check(err)
	for _, s := range ingests {
		add("partial blob", s.Ref)
	}
	images, err := d.Client.ImageService().List(ctx)
	check(err)
	for _, i := range images {
		add("image", i.Name+" "+i.Target.Digest.String())
	}
	leases, err := d.Client.LeasesService().List(ctx)
	check(err)
	for _, l := range leases {
		add("lease", l.ID)
	}
	check(d.Client.SnapshotService(snapshotter).Walk(ctx, func(_ context.Context, i snapshots.Info) error {
		add("snapshot", i.Name)
		return nil
	}))
	containers, err := d.Client.Containers(ctx)
	check(err)
	for _, c := range containers {
		task, err := c.Task(ctx, nil)
		if errdefs.IsNotFound(err) {
			add("container", c.ID())
			continue
		}
		check(err)
		status, err := task.Status(ctx)
		check(err)
		add("container", c.ID()+" "+string(status.Status))
	}
	slices.Sort(out)
	return out
}
