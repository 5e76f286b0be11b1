// Package formattest tests a stored format against the files that the released builds wrote.
//
// A test that calls [Run] is also the format's recorder: "make record-release" adds the test's file to the
// source of a release, and runs it there. So the file must be named released*_test.go, its tests
// TestReleased*, and it may use only what that release has.
package formattest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"trivet/test/kit/released"
)

// RecordVariable names the format to record into the working directory. The release's trivet is then on the PATH.
const RecordVariable = "TRIVET_RECORD"

// contentFile holds what a release has read from its own files.
const contentFile = "content.json"

// Run checks that read finds all that each release found in its own files of a format.
//
// write creates the files, and runs only in a release. read gets a copy of them, and returns their whole
// content as a value for JSON, whose objects may gain members over time but not lose any. changed lists
// the values that differ on purpose, as the failures name them.
func Run(t *testing.T, format string, write func(t *testing.T, dir string), read func(t *testing.T, dir string) any, changed ...string) {
	if recording := os.Getenv(RecordVariable); recording != "" {
		if recording == format {
			dir := Must(os.Getwd())
			write(t, dir)
			content := Must(json.MarshalIndent(read(t, copyDir(t, dir)), "", " "))
			Check(os.WriteFile(filepath.Join(dir, contentFile), append(content, '\n'), 0o600))
		}
		return
	}
	for _, commit := range released.Commits() {
		t.Run(commit, func(t *testing.T) {
			dir := Copy(t, commit, format)
			want, got := Must(os.ReadFile(filepath.Join(dir, contentFile))), Must(json.Marshal(read(t, dir)))
			compare(commit, decode(want), decode(got), func(path string, want, got any) {
				if !slices.Contains(changed, path) {
					t.Errorf("%s = %.300s, but the release had %.300s", path, fmt.Sprint(got), fmt.Sprint(want))
				}
			})
		})
	}
}

func decode(data []byte) (v any) {
	d := json.NewDecoder(bytes.NewReader(data))
	d.UseNumber()
	Check(d.Decode(&v))
	return v
}

// compare reports each value of want that got lacks.
func compare(path string, want, got any, report func(path string, want, got any)) {
	wantObject, isObject := want.(map[string]any)
	gotObject, _ := got.(map[string]any)
	wantList, isList := want.([]any)
	gotList, _ := got.([]any)
	switch {
	case isObject:
		for key, value := range wantObject {
			compare(path+"."+key, value, gotObject[key], report)
		}
	case isList && len(wantList) == len(gotList):
		for i, value := range wantList {
			compare(fmt.Sprintf("%s[%d]", path, i), value, gotList[i], report)
		}
	case got == nil && slices.Contains([]string{"", "0", "false"}, fmt.Sprint(want)):
		// The member is gone, but it held nothing.
	case !reflect.DeepEqual(want, got):
		report(path, want, got)
	}
}

// Copy returns a private copy of the files of a format that a release wrote.
func Copy(t *testing.T, commit, format string) string {
	t.Helper()
	for dir := Must(os.Getwd()); dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		files := filepath.Join(dir, released.Files(commit), format)
		if _, err := os.Stat(files); err == nil {
			return copyDir(t, files)
		}
	}
	t.Fatalf("%s has no files of the format %s; run make record-release", commit, format)
	return ""
}

func copyDir(t *testing.T, from string) string {
	dir := t.TempDir()
	Check(os.CopyFS(dir, os.DirFS(from)))
	return dir
}

// Trivet runs the command of the release that is being recorded, and returns its output.
func Trivet(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "trivet", args...)
	cmd.Stderr = t.Output()
	return string(bytes.TrimSpace(Must(cmd.Output())))
}

// Check panics if err is not nil, which fails the test with the place of the call.
func Check(err error) {
	if err != nil {
		panic(err)
	}
}

// Must returns v after [Check].
func Must[T any](v T, err error) T {
	Check(err)
	return v
}
