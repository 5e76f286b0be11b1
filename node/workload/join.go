//go:build linux

package workload

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"

	"trivet/internal/runtime/panics"
)

// Joined is a Watcher that merges several sources.
type Joined struct {
	sources []Watcher
	logger  *slog.Logger
	latest  *Latest
	seen    []<-chan struct{} // change channels of the initial sets

	mu         sync.Mutex
	duplicates map[string]bool // guarded by mu; duplicate UIDs already logged
}

// Join merges sources. If several report the same pod UID, the first wins and the
// duplicate is logged.
func Join(logger *slog.Logger, sources ...Watcher) *Joined {
	j := &Joined{sources: sources, logger: logger, duplicates: map[string]bool{}}
	sets := make([]*Set, len(sources))
	for i, s := range sources {
		var changed <-chan struct{}
		sets[i], changed = s.Get()
		j.seen = append(j.seen, changed)
	}
	j.latest = NewLatest(j.merge(sets))
	return j
}

// Get implements Source.
func (j *Joined) Get() (*Set, <-chan struct{}) { return j.latest.Get() }

// Reload implements Watcher.
func (j *Joined) Reload() {
	for _, s := range j.sources {
		s.Reload()
	}
}

// Run implements Watcher.
func (j *Joined) Run(ctx context.Context) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Cancel()
	defer wg.Wait()
	for i, s := range j.sources {
		wg.Go(func() { s.Run(ctx) })
		wg.Go(func() {
			for changed := j.seen[i]; ; {
				select {
				case <-ctx.Done():
					return
				case <-changed:
				}
				// Take the channel before merging so that no change is missed.
				_, changed = s.Get()
				j.update()
			}
		})
	}
}

// update merges the current sets. The lock keeps an older result from replacing a
// newer one.
func (j *Joined) update() {
	j.mu.Lock()
	defer j.mu.Unlock()
	sets := make([]*Set, len(j.sources))
	for i, s := range j.sources {
		sets[i], _ = s.Get()
	}
	j.latest.Put(j.merge(sets))
}

// merge requires that j.mu is held or j is not yet shared.
func (j *Joined) merge(sets []*Set) *Set {
	byName := map[[2]string]*Workload{}
	seen := map[string]bool{} // UIDs
	duplicates := map[string]bool{}
	for _, set := range sets {
		for _, w := range set.Workloads {
			key := [2]string{w.Namespace, w.Name}
			if byName[key] == nil {
				byName[key] = &Workload{Namespace: w.Namespace, Name: w.Name, Kind: w.Kind}
			}
			for _, p := range w.Pods {
				if seen[p.UID] {
					duplicates[p.UID] = true
					j.warnDuplicate(p)
					continue
				}
				seen[p.UID] = true
				byName[key].Pods = append(byName[key].Pods, p)
			}
		}
	}
	j.duplicates = duplicates
	return NewSet(listWithPods(byName))
}

// warnDuplicate logs that several sources report p, unless the previous merge found so too.
func (j *Joined) warnDuplicate(p *Pod) {
	if !j.duplicates[p.UID] {
		j.logger.Warn("pod reported by several sources; using the first",
			"pod", p.Namespace+"/"+p.Name, "uid", p.UID)
	}
}

// listWithPods returns the workloads that have pods, in no particular order.
func listWithPods(byName map[[2]string]*Workload) []*Workload {
	var out []*Workload
	for _, w := range byName {
		if len(w.Pods) > 0 {
			out = append(out, w)
		}
	}
	return out
}

// sortSet sorts workloads by namespace and name, pods by name.
func sortSet(workloads []*Workload) {
	slices.SortFunc(workloads, func(a, b *Workload) int {
		return cmp.Or(cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name))
	})
	for _, w := range workloads {
		slices.SortFunc(w.Pods, func(a, b *Pod) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.UID, b.UID)) })
	}
}
