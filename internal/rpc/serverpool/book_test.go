package serverpool

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	ft "trivet/test/kit/formattest"
	"trivet/test/kit/released"
)

func TestBookOfReleasedNode(t *testing.T) {
	for _, commit := range released.Commits() {
		dir := filepath.Join(ft.Copy(t, commit, "home"), ".local/state/trivet/dev/node-1")
		b := OpenAddressBook(dir)
		if want := ft.Must(os.ReadFile(b.path)); strings.Join(b.list(), "\n")+"\n" != string(want) {
			t.Errorf("%s: addresses = %q, want %q", commit, b.list(), want)
		}
		want := ft.Must(os.ReadFile(filepath.Join(dir, epochFile)))
		if e := parseEpoch(string(want)); fmt.Sprintln(e.lineage, e.number) != string(want) {
			t.Errorf("%s: epoch = %v, want %q", commit, e, want)
		}
	}
}
