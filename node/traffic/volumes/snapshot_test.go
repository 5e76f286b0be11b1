//go:build e2e

package volumes

import (
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/test/kit/wait"
)

func TestSnapshotHasOnlyWholeVolumes(t *testing.T) {
	dir := t.TempDir()
	entries := "outside big/a conf/..1/key conf/..data>..1 conf/key>..data/key conf/out>../outside conf/sub/x conf/private conf/nested/y skipped/z"
	for i := range maxSnapshotEntries {
		entries += fmt.Sprint(" many/", i)
	}
	populate(t, dir, entries)
	must(t, os.WriteFile(dir+"/big/b", make([]byte, maxSnapshotBytes), 0o644))
	c := exportBare(dir).Containers[""]
	c.Mounts = nil
	for name := range strings.FieldsSeq("big many missing skipped conf conf/nested") {
		c.Mounts = append(c.Mounts, dir+"/"+name)
	}
	s := NewServer(prometheus.NewRegistry())
	const want = "conf/ conf/key=conf/..1/key conf/nested/ conf/nested/y=conf/nested/y conf/out@ conf/sub/ conf/sub/x=conf/sub/x"
	// A slow machine may leave volumes out.
	wait.For(t, wait.Timeout, "the snapshot has the small volumes", func() error {
		files, err := s.Snapshot(t.Context(), "pod", c, []string{dir + "/skipped", dir + "/conf/private"})
		must(t, err)
		var got []string
		for _, f := range files {
			suffix := map[fs.FileMode]string{0: "=", fs.ModeDir: "/", fs.ModeSymlink: "@"}[fs.FileMode(f.GetMode()).Type()]
			got = append(got, strings.TrimPrefix(string(f.GetPath()), dir+"/")+suffix+string(f.GetData()))
		}
		slices.Sort(got)
		if strings.Join(got, " ") != want {
			return fmt.Errorf("got %.500q, want %s", got, want)
		}
		return nil
	})
}
