//go:build linux

package logtree_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/sys/unix"
)

// TestLinks replaces a log, before the node has opened it and afterwards, as a pod that mounts the directory can.
func TestLinks(t *testing.T) {
	const (
		dn, log  = "containers.shop.api.app", "pods/shop_api_uid/app/0.log"
		followed = "content"
		outside  = "log not read: TOP/link/shop_api_uid/app/0.log links to a file outside the log directory"
		special  = "log not read: TOP/" + log + " is not a regular file"
	)
	id := strings.Repeat("0f", 32)
	docker := "docker/containers/" + id + "/"
	for name, tt := range map[string]struct {
		// path becomes a link to target, or a FIFO if there is none. TOP is the parent of the log directory.
		path, target, want string
	}{
		"absolute link out":      {log, "TOP/state/0.log", outside},
		"relative link out":      {log, "../../../state/0.log", outside},
		"similar directory":      {log, "TOP/pods2/0.log", outside},
		"container's directory":  {filepath.Dir(log), "TOP/state", outside},
		"Docker's configuration": {log, "TOP/" + docker + "config.v2.json", outside},
		"Docker's log":           {log, "TOP/" + docker + id + "-json.log", followed},
		"absolute link within":   {log, "TOP/pods/kept", followed},
		"relative link within":   {log, "../../kept", followed},
		"FIFO":                   {log, "", special},
	} {
		for when, isOpen := range map[string]bool{"new": false, "rotated": true} {
			t.Run(name+"/"+when, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					top, err := filepath.EvalSymlinks(t.TempDir())
					// The log directory itself may be a link.
					if err := errors.Join(err, os.Symlink("pods", top+"/link")); err != nil {
						t.Fatal(err)
					}
					for _, file := range []string{"state/0.log", "pods2/0.log", "pods/kept", docker + "config.v2.json", docker + id + "-json.log"} {
						appendTo(t, filepath.Join(top, file), followed+"\n")
					}
					appendTo(t, filepath.Join(top, log), "first\n")
					var f *podFixture
					if isOpen {
						f = startSource(t, top+"/link")
						f.expect(dn, "first", 0)
						synctest.Wait()
					}
					replace(t, filepath.Join(top, tt.path), strings.ReplaceAll(tt.target, "TOP", top))
					if !isOpen {
						f = startSource(t, top+"/link")
					}
					f.expect(dn, strings.ReplaceAll(tt.want, "TOP", top), 0)
				})
			})
		}
	}
}

// replace puts a link to target at path, or a FIFO if target is empty.
func replace(t *testing.T, path, target string) {
	t.Helper()
	err := os.RemoveAll(path)
	if target == "" {
		err = errors.Join(err, unix.Mkfifo(path, 0o600))
	} else {
		err = errors.Join(err, os.Symlink(target, path))
	}
	if err != nil {
		t.Fatal(err)
	}
}
