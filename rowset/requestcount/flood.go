package requestcount

import (
	"cmp"
	"hash/maphash"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"trivet/internal/http/httppath"
)

// podValues has the limits on the recurring values of one segment that are tried in turn, in a pod that has too many series.
var podValues = []int{MaxSeries / 2, MaxSeries / 4}

var seed = maphash.MakeSeed()

// pathOf tells a pod's own paths from those of each of its servers.
func pathOf(k *Key) Path[netip.AddrPort] {
	if k.Served {
		return Path[netip.AddrPort]{Protocol: k.Protocol, Name: k.Name}
	}
	return Path[netip.AddrPort]{k.Peer, k.Protocol, k.Name}
}

// hashPath returns the key in Table.sightings. A sidecar sees the same request as its application.
func hashPath(k *Key) uint64 {
	hash := maphash.String(seed, k.Name) ^ maphash.String(seed, k.Pod)<<1 ^ maphash.String(seed, k.Container)<<2
	if k.Served {
		return hash
	}
	return ^hash
}

// notePath counts a sighting of k's path.
func (t *Table) notePath(k *Key) {
	if k.ShowsRoute() && strings.HasPrefix(k.Name, "/") {
		hash := hashPath(k)
		t.sightings.Put(hash, min(t.sightings.Get(hash)+1, recurring))
	}
}

// joinFlood changes a new key to that of a series into which other callers, or other values of a segment of its
// path, were combined. That is far cheaper than to shrink again. A path that recurs gets a series if there is room,
// so isFinal is false for one that is new.
func (t *Table) joinFlood(k *Key) (isFinal bool) {
	pod := t.pods[podID{k.Namespace, k.Pod}]
	if pod[*k] != nil {
		return true
	}
	if k.Served && k.Peer.IsValid() && isCombined(pod, k.coarser()) {
		*k = k.coarser()
		return true
	}
	recurs := t.sightings.Get(hashPath(k)) > 0
	if recurs && len(pod) < MaxSeries {
		return true
	}
	wider, ok := findPattern(pod, *k)
	if !ok && len(pod) >= MaxSeries {
		t.shrink(pod)
		wider, ok = findPattern(pod, *k)
		ok = ok && !recurs // there is room now
	}
	if !ok {
		return true
	}
	t.notePath(k)
	*k = wider
	return recurs || !k.ShowsRoute()
}

func isCombined(pod map[Key]*Series, k Key) bool {
	s := pod[k]
	return s != nil && s.combined
}

// findPattern returns the key of a series into which other values of a segment of k's path were combined.
func findPattern(pod map[Key]*Series, k Key) (Key, bool) {
	for wider, end := k, len(k.Name); end > 0 && k.Name[0] == '/'; {
		slash := strings.LastIndexByte(k.Name[:end], '/')
		wider.Name, end = k.Name[:slash+1]+httppath.ID+k.Name[end:], slash
		if isCombined(pod, wider) {
			return wider, true
		}
	}
	return k, false
}

// combinePaths combines the paths of a pod that differ in a parameter.
func (t *Table) combinePaths(pod map[Key]*Series) {
	// The paths that were not found go first, so that a scanner costs no route its series.
	if slices.ContainsFunc(slices.Collect(maps.Values(pod)), func(s *Series) bool { return !s.ShowsRoute() }) {
		t.applyPatterns(pod, MaxSeries, func(*Series) uint64 { return recurring })
	}
	for _, maxValues := range podValues {
		if len(pod) <= shrunkSeries {
			return
		}
		t.applyPatterns(pod, maxValues, func(s *Series) uint64 {
			return max(s.total().Requests*s.weight(), uint64(t.sightings.Get(hashPath(&s.Key))))
		})
	}
}

// applyPatterns moves series to the routes of [LearnPatterns]. count returns the requests that a series stands for.
func (t *Table) applyPatterns(pod map[Key]*Series, maxValues int, count func(*Series) uint64) {
	paths := make(map[Path[netip.AddrPort]]uint64)
	for _, s := range pod {
		var n uint64
		if s.ShowsRoute() {
			n = count(s)
		}
		paths[pathOf(&s.Key)] += n
	}
	patterns := learnPatterns(paths, maxValues)
	for _, s := range slices.Collect(maps.Values(pod)) {
		k := s.Key
		k.Name = cmp.Or(patterns[pathOf(&k)], k.Name)
		t.move(pod, s, k)
	}
}
