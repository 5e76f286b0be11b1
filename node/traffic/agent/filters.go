package agent

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"weak"

	"trivet/internal/http/httpfilter"
	nodev1 "trivet/proto/trivet/node/v1"
)

// compiledFilters maps the digest of a filter's text to a weak pointer to the filter. An entry
// lasts as long as a plan or a route uses it.
var compiledFilters sync.Map

// compileFilter returns the filter of an intercept. All pods, ports and plans share one copy.
func compileFilter(in *nodev1.Intercept) (*httpfilter.Filter, error) {
	headers, paths := in.GetHeaderFilters(), in.GetPathFilters()
	if len(headers)+len(paths) == 0 {
		return nil, nil
	}
	key := digestFilter(headers, paths)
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
		ref := weak.Make(f)
		if _, lost := compiledFilters.LoadOrStore(key, ref); !lost {
			runtime.AddCleanup(f, func(key [sha256.Size]byte) { compiledFilters.CompareAndDelete(key, ref) }, key)
			return f, nil
		}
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
