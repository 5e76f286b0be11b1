//go:build linux

package worker

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"testing/synctest"
)

func TestCacheIsBounded(t *testing.T) {
	c := codeCache{dir: t.TempDir()}
	for i := range 2 * maxCachedGuests {
		if err := errors.Join(c.touch(fmt.Sprint(c.dir, "/", i)), c.touch(c.dir+"/used")); err != nil {
			t.Fatal(err)
		}
	}
	if entries, _ := os.ReadDir(c.dir); len(entries) != maxCachedGuests || entries[len(entries)-1].Name() != "used" {
		t.Errorf("the cache has %v, want %d entries with the one in use", entries, maxCachedGuests)
	}
}

func TestCacheIsBoundedInBytes(t *testing.T) {
	c := codeCache{dir: t.TempDir()}
	for i := range maxCachedGuests {
		dir := fmt.Sprint(c.dir, "/", i)
		if err := errors.Join(c.touch(dir), os.WriteFile(dir+"/code", nil, 0o600), os.Truncate(dir+"/code", maxCacheBytes/4)); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.touch(c.dir + "/next"); err != nil || measure(c.dir) != maxCacheBytes {
		t.Errorf("the cache has %d bytes, %v; want %d", measure(c.dir), err, maxCacheBytes)
	}
}

func TestStalledCacheIsNotUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := codeCache{dir: t.TempDir(), busy: make(chan struct{}, 1)}
		c.busy <- struct{}{}
		if dir := c.find([]byte("guest")); dir != "" {
			t.Errorf("got %s", dir)
		}
	})
}
