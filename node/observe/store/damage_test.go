package store

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "trivet/proto/trivet/node/v1"
)

const pageSize = 4096

// damage closes the store, changes the file of a module, and returns its new content.
func (f fixture) damage(module string, change func(file []byte) []byte) []byte {
	path := f.table(module).path
	check(f.t, f.Close())
	file, err := os.ReadFile(path)
	check(f.t, err)
	file = change(file)
	check(f.t, os.WriteFile(path, file, 0o600))
	return file
}

func cutHeader(file []byte) []byte { return file[100:] }

func TestDamage(t *testing.T) {
	for name, c := range map[string]struct {
		damage func(file []byte) []byte
		lost   uint64 // zero if the numbering is lost too
		kept   []uint64
	}{
		"header":    {damage: cutHeader},
		"truncated": {damage: func(file []byte) []byte { return file[:2*pageSize] }},
		"state":     {damage: func(file []byte) []byte { return bytes.ReplaceAll(file, []byte(`{"index"`), []byte(`["index"`)) }},
		"tree":      {damage: func(file []byte) []byte { clear(file[3*pageSize:]); return file }, lost: 2},
		"block":     {damage: func(file []byte) []byte { file[6*pageSize+100] ^= 1; return file }, lost: 1, kept: []uint64{2}},
		"last page": {damage: func(file []byte) []byte { return file[:len(file)-pageSize] }, lost: 1, kept: []uint64{2}},
	} {
		t.Run(name, func(t *testing.T) {
			f := openFixture(t, t.TempDir(), Options{})
			f.write("m", block(4*pageSize, 1))
			f.write("m", block(0, 2))
			f.write("other", block(0, 7))
			id := f.position("m").ID
			damaged := f.damage("m", c.damage)

			f = f.reopen()
			f.write("m", block(0, 3))
			f.wantRows("m", append(c.kept, 3)...)
			f.wantRows("other", 7)
			f.wantGap("m", CauseDamaged, c.lost)
			if s := f.Status(); s["m"].Err == nil || s["other"].Err != nil {
				t.Errorf("Status() = %+v, want an error for m only", s)
			}
			if p := f.position("m"); p.ID == id && p.Next != 4 {
				t.Errorf("Position() = %+v reuses row IDs", p)
			}
			if aside, err := os.ReadFile(f.table("m").path + asideSuffix); name != "block" && !bytes.Equal(aside, damaged) {
				t.Errorf("the damaged file was not kept as it was: %v", err)
			}
		})
	}
}

// Whichever page is zeroed, it costs only its own rows, or else the whole file is kept.
func TestZeroedPage(t *testing.T) {
	const blocks, perBlock, rows = 50, 50, 2500
	original := openFixture(t, t.TempDir(), Options{})
	for n := range uint64(blocks) {
		padding := 20
		if n%10 == 0 {
			padding = 200 // for overflow pages
		}
		original.write("m", block(padding, slices.Repeat([]uint64{n}, perBlock)...))
	}
	id, file := original.position("m").ID, original.damage("m", slices.Clone)
	// These pages have the schema, the state and the root of the blocks.
	vital := []int{0, 2, 3}
	for page := range len(file) / pageSize {
		t.Run(fmt.Sprint(page), func(t *testing.T) {
			dir, damaged := t.TempDir(), slices.Clone(file)
			clear(damaged[page*pageSize:][:pageSize])
			check(t, os.WriteFile(filepath.Join(dir, "m.db"), damaged, 0o600))
			f := openFixture(t, dir, Options{Export: true})
			f.write("m", block(0, blocks))
			lost := uint64(rows + 1 - len(f.numbers("m", Range{})))
			if slices.Contains(vital, page) {
				if !f.table("m").hasDamagedFile() || len(f.Gaps("m", Range{})) != 1 {
					t.Errorf("%d rows are lost, without a gap or the damaged file", lost)
				}
				return
			}
			if err := f.Status()["m"].Err; lost > 0 && !strings.Contains(fmt.Sprint(err), fmt.Sprint(" ", lost, " ")) {
				t.Errorf("the status is %v, want it to count %d rows", err, lost)
			}
			f = f.reopen()
			if p := f.position("m"); lost > 4*perBlock || p.ID != id || p.Next != rows+2 || p.Unexported != rows+1-lost {
				t.Errorf("%d rows are lost, and Position() = %+v", lost, p)
			}
			if lost > 0 {
				f.wantGap("m", CauseDamaged, lost)
			} else if gaps := f.Gaps("m", Range{}); len(gaps) > 0 {
				t.Errorf("Gaps() = %v, although no row is lost", gaps)
			}
		})
	}
}

func TestDamagedFilesAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := openFixture(t, t.TempDir(), Options{Age: time.Hour, Bytes: 300 << 10})
		wantFiles := func(when string, want ...string) {
			t.Helper()
			synctest.Wait()
			got := slices.DeleteFunc(f.Modules(), func(module string) bool { return !f.table(module).hasDamagedFile() })
			if !slices.Equal(got, want) {
				t.Errorf("%s: damaged files = %v, want %v", when, got, want)
			}
		}
		for _, module := range []string{"a", "b", "c"} {
			f.write(module, block(100<<10, 1))
			f.damage(module, cutHeader)
			check(t, os.Chtimes(f.table(module).path, time.Now(), time.Now())) // the kernel does not have the test's clock
			f = f.reopen()
			time.Sleep(time.Minute)
		}
		wantFiles("above the size limit", "b", "c")
		f = f.reopen()
		check(t, f.Reconcile(&nodev1.DesiredModules{Lineage: "new"}))
		if got := f.Modules(); !slices.Equal(got, []string{"b", "c"}) {
			t.Fatalf("an empty cluster has left the modules %v, want those with damaged files", got)
		}
		_, _, err := f.Purge("b")
		check(t, err)
		wantFiles("after a purge", "c")
		time.Sleep(time.Hour)
		wantFiles("after the age limit")
	})
}

func TestFileThatCannotBeOpenedIsNotDamaged(t *testing.T) {
	f := openFixture(t, t.TempDir(), Options{})
	f.write("m", block(0, 1))
	// Another process still has the file.
	second := openFixture(t, f.dir, Options{})
	check(t, second.Reconcile(&nodev1.DesiredModules{Lineage: "new"}))
	if second.Status()["m"].Err == nil {
		t.Error("the status of a locked file has no error")
	}
	check(t, f.Close())
	second.wantRows("m", 1)
}
