package provision

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	_ "trivet/test/kit/strict"
)

func TestReissuedServerKnowsIt(t *testing.T) {
	dir, first := t.TempDir(), time.Now().Truncate(time.Second)
	issue := func(name string, now time.Time) int64 {
		t.Helper()
		if _, err := Init(Options{Dir: dir, Cluster: "c", Servers: []string{name}, TTL: 24 * time.Hour}, now); err != nil {
			t.Fatal(err)
		}
		return ReadReissued(filepath.Join(dir, ServersDir, name))
	}
	later := first.Add(time.Hour)
	if a, b, again := issue("a", first), issue("b", later), issue("a", later); a != 0 || b != 0 || again != 0 {
		t.Errorf("the servers of a first installation were reissued at %d, %d and %d", a, b, again)
	}
	if err := os.RemoveAll(filepath.Join(dir, ServersDir)); err != nil {
		t.Fatal(err)
	}
	if got := issue("a", later); got != later.UnixNano() {
		t.Errorf("ReadReissued() = %d, want %d", got, later.UnixNano())
	}
}
