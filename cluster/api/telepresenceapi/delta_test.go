//go:build linux

package telepresenceapi

import (
	"strings"
	"testing"

	"trivet/proto/telepresence/manager"
)

func TestKeptItemsAddUp(t *testing.T) {
	const size = 100 << 10
	type items = map[string]*manager.InterceptInfo
	large := &manager.InterceptInfo{Message: strings.Repeat("x", size)}
	var kept keptSizes
	for _, step := range []struct {
		delta[*manager.InterceptInfo]
		want int
	}{
		{delta[*manager.InterceptInfo]{upserts: items{"a": large}}, 1},
		{delta[*manager.InterceptInfo]{upserts: items{"a": large, "b": large, "c": large}}, 3},
		{delta[*manager.InterceptInfo]{upserts: items{"a": {}}, removals: []string{"b"}}, 1},
	} {
		if got := step.account(&kept); got/size != step.want {
			t.Errorf("a watch keeps %d bytes, want those of %d large items", got, step.want)
		}
	}
}
