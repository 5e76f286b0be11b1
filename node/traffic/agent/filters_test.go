//go:build linux

package agent

import (
	"errors"
	"fmt"
	"runtime"
	"testing"

	"trivet/internal/fairshare"
	"trivet/internal/http/httpfilter"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/wait"
)

func withHeader(name, value string) *nodev1.Intercept {
	return &nodev1.Intercept{HeaderFilters: map[string]string{name: value}}
}

func TestPodsShareCompiledFilters(t *testing.T) {
	resolve := func(name, value string) *httpfilter.Filter {
		f, err := compileFilter(withHeader(name, value), nil, "shop")
		if err != nil {
			t.Fatal(err)
		}
		return f
	}
	first := resolve("a", "bc+")
	if resolve("a", "bc+") != first {
		t.Error("the same filter was compiled twice")
	}
	if resolve("ab", "c+") == first {
		t.Error("different filters share a copy")
	}
}

func TestCompiledFiltersAreCharged(t *testing.T) {
	pool := fairshare.NewPool(fairshare.Bytes(16<<20), 1)
	var held []*httpfilter.Filter
	for i := range 100 {
		f, err := compileFilter(withHeader("a", fmt.Sprint("a{1000}b{900}", i)), pool, "shop")
		if errors.Is(err, errNoRoom) {
			break
		}
		held = append(held, f)
	}
	if len(held) == 0 || len(held) > 7 {
		t.Errorf("a namespace holds %d of the largest filters, want a fifth of 16 MiB", len(held))
	}
	if _, err := compileFilter(withHeader("a", "a{1000}"), pool, "bank"); err != nil {
		t.Errorf("another namespace: %v", err)
	}
	runtime.KeepAlive(held)
	wait.Until(t, "the filters are paid back", func() bool {
		runtime.GC()
		used, _ := pool.Usage()
		return used.Bytes == 0
	})
}
