package fsutil

import (
	"errors"
	"io/fs"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"

	_ "trivet/test/kit/strict"
)

func TestSaveOutlastsStalledAndFailingDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s saver
		s.start(slog.New(slog.DiscardHandler))
		var attempts []int
		disk := make(chan error)
		for version := range 3 {
			_ = s.save("file", func() error {
				attempts = append(attempts, version)
				return <-disk
			})
			synctest.Wait()
		}
		if err := s.await("file"); err == nil {
			t.Error("await() on a stalled disk succeeded")
		}
		disk <- nil
		disk <- fs.ErrPermission
		if err := s.await("file"); !errors.Is(err, fs.ErrPermission) {
			t.Errorf("await() = %v, want the error of the write", err)
		}
		disk <- nil
		synctest.Wait()
		if err := s.await("file"); err != nil || !slices.Equal(attempts, []int{0, 2, 2}) {
			t.Errorf("await() = %v after the attempts %v, want nil after 0, 2 and 2", err, attempts)
		}
	})
}
