package provision

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	_ "trivet/test/kit/strict"
)

func TestReissuedServerKnowsIt(t *testing.T) {
	for _, tt := range []struct {
		name string
		// first and later are the servers of two calls of Init. The last of founders starts the cluster.
		first, later, founders string
		deletes, addsOperator  bool
		want                   bool
	}{
		{name: "installed in stages", first: "a", later: "b c", founders: "a b c"},
		{name: "operator added", first: "a b c", later: "a b c", founders: "a b c", addsOperator: true},
		{name: "asked for again", first: "a b c", later: "a b c", founders: "a b c", want: true},
		{name: "deleted and issued again", first: "a b c", later: "c", founders: "a b c", deletes: true, addsOperator: true, want: true},
		{name: "new names", first: "a b c", later: "d e f", founders: "d e f", addsOperator: true, want: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			o := Options{Dir: t.TempDir(), Cluster: "c", Servers: strings.Fields(tt.first), TTL: 24 * time.Hour}
			now := time.Now().Truncate(time.Second)
			if _, err := Init(o, now.Add(-time.Hour)); err != nil {
				t.Fatal(err)
			}
			if tt.deletes {
				if err := os.RemoveAll(filepath.Join(o.Dir, ServersDir)); err != nil {
					t.Fatal(err)
				}
			}
			if tt.addsOperator {
				o.Operators = []string{"olga"}
			}
			o.Servers = strings.Fields(tt.later)
			if _, err := Init(o, now); err != nil {
				t.Fatal(err)
			}
			var want int64
			if tt.want {
				want = now.UnixNano()
			}
			founders := strings.Fields(tt.founders)
			if got := ReadReissued(filepath.Join(o.Dir, ServersDir, founders[len(founders)-1]), founders); got != want {
				t.Errorf("ReadReissued() = %d, want %d", got, want)
			}
		})
	}
}
