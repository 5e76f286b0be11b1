//go:build linux

package pods

import (
	"errors"
	"os"
	"testing"
)

func TestMountIsNotFoundThroughLink(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	if err := errors.Join(os.Mkdir(root+"/data", 0o700), os.WriteFile(root+"/file", nil, 0o600), os.Symlink("/", root+"/link")); err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string]bool{"/": true, "/data": true, "/file": false, "/link": false, "/link/proc": false} {
		if _, err := statMount(root, path); (err == nil) != want {
			t.Errorf("statMount(%s) = %v, want success: %t", path, err, want)
		}
	}
}
