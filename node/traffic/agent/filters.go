//go:build linux

package agent

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"weak"

	"trivet/internal/fairshare"
	"trivet/internal/http/httpfilter"
	nodev1 "trivet/proto/trivet/node/v1"
)

// A compileFunc returns the result of compileFilter for some intercept.
type compileFunc func() (*httpfilter.Filter, error)

// A filterKey identifies a filter, by the digest of its text, and who pays for it.
type filterKey struct {
	digest    [sha256.Size]byte
	resources *fairshare.Pool
	tenant    string
}

// compiledFilters maps a filterKey to a weak pointer to the filter. An entry lasts as long as a
// plan or a route uses it.
var compiledFilters sync.Map

// compileFilter returns the filter of an intercept, or errNoRoom. All pods, ports and plans of a
// tenant share one copy, which the tenant pays for until it is garbage collected.
func compileFilter(in *nodev1.Intercept, resources *fairshare.Pool, tenant string) (*httpfilter.Filter, error) {
	headers, paths := in.GetHeaderFilters(), in.GetPathFilters()
	if len(headers)+len(paths) == 0 {
		return nil, nil
	}
	key := filterKey{digestFilter(headers, paths), resources, tenant}
	for {
		entry, found := compiledFilters.Load(key)
		if found {
			if f := entry.(weak.Pointer[httpfilter.Filter]).Value(); f != nil {
				return f, nil
			}
			compiledFilters.CompareAndDelete(key, entry)
		}
		f, err := httpfilter.Parse(headers, paths)
		if err != nil {
			return nil, err
		}
		account := resources.Open(tenant)
		if !account.Take(fairshare.Bytes(f.Memory()), fairshare.Optional) {
			return nil, errNoRoom
		}
		ref := weak.Make(f)
		if _, lost := compiledFilters.LoadOrStore(key, ref); lost {
			account.Close()
			continue
		}
		runtime.AddCleanup(f, func(key filterKey) {
			compiledFilters.CompareAndDelete(key, ref)
			account.Close()
		}, key)
		return f, nil
	}
}

func digestFilter(headers map[string]string, paths []string) [sha256.Size]byte {
	h := sha256.New()
	for _, name := range slices.Sorted(maps.Keys(headers)) {
		fmt.Fprintf(h, "h%d,%d:%s%s", len(name), len(headers[name]), name, headers[name])
	}
	for _, path := range paths {
		fmt.Fprintf(h, "p%d:%s", len(path), path)
	}
	return [sha256.Size]byte(h.Sum(nil))
}
