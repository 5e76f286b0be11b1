package fsutil

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
)

func TestWriteFileWaitsForReader(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	t.Cleanup(func() { _, _ = os.Remove(path), os.Remove(filepath.Dir(path)) }) // os.RemoveAll fails under Wine 8
	if err := WriteFile(path, []byte("old"), 0o600); err != nil {
		t.Fatal(err)
	}
	reader, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		if WriteFile(path, []byte("lost"), 0o600) == nil {
			t.Error("replaced a file that stayed open")
		}
		done := make(chan error, 1)
		go func() { done <- WriteFile(path, []byte("new"), 0o600) }()
		synctest.Wait()
		reader.Close()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	entries, _ := os.ReadDir(filepath.Dir(path))
	if data, _ := os.ReadFile(path); string(data) != "new" || len(entries) != 1 {
		t.Errorf("the file has %q, and the directory %v", data, entries)
	}
}
