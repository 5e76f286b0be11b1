//go:build linux

package backup

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/cluster/backup/archive"
	"trivet/cluster/blobs"
	"trivet/cluster/consensus/logstore"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/auth/seal"
	"trivet/internal/format"
	"trivet/internal/module/modbundle"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/released"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func findReleased(commit, name string) string {
	return filepath.Join("..", "..", released.Files(commit), "server", name)
}

// unpackDataDir returns a copy of the data directory of a release.
func unpackDataDir(t *testing.T, commit string) string {
	t.Helper()
	dir, in := t.TempDir(), tar.NewReader(must(gzip.NewReader(bytes.NewReader(must(os.ReadFile(findReleased(commit, "data.tar.gz")))))))
	for {
		h, err := in.Next()
		switch {
		case errors.Is(err, io.EOF):
			return dir
		case err == nil && h.FileInfo().IsDir():
			err = os.MkdirAll(filepath.Join(dir, h.Name), 0o700)
		case err == nil:
			err = os.WriteFile(filepath.Join(dir, h.Name), must(io.ReadAll(in)), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

var onlySelf = replica.Recovery{Members: []replica.Member{{ID: "self", Address: "127.0.0.1:1", Voter: true}}}

// TestReleasedDataDirectories compares what a server replays with the backup that it saved last. The first
// release has acknowledged a rollback to a bundle that the later ones drop.
func TestReleasedDataDirectories(t *testing.T) {
	for _, commit := range released.Commits() {
		dir := unpackDataDir(t, commit)
		stored := must(blobs.Open(filepath.Join(dir, "bundles")))
		backup := must(archive.Extract(bytes.NewReader(must(os.ReadFile(findReleased(commit, "backup.snap")))), func(b archive.Bundle, content []byte) error {
			if got, err := stored.Get(modbundle.DigestOf(content)); err != nil || !bytes.Equal(got, content) {
				t.Errorf("%s: the directory lacks the bundle %s: %v", commit, b, err)
			}
			return nil
		}))
		if err := replica.Recover(dir, onlySelf); err != nil {
			t.Fatal(err)
		}
		states, machine := must(filepath.Glob(filepath.Join(dir, "raft", "snapshots", "*", "state.bin"))), fsm.New(fsm.Options{})
		for _, state := range states {
			if m := fsm.New(fsm.Options{}); m.Restore(bytes.NewReader(must(os.ReadFile(state)))) == nil && m.Root().Revision() > machine.Root().Revision() {
				machine = m
			}
		}
		for _, e := range fsm.Diff(backup.Snapshot.Root(), machine.Root()) {
			if !isSameRow(e.Old, e.New) {
				t.Errorf("%s: %v %q is %v, want %v", commit, e.Table, e.Key, e.New, e.Old)
			}
		}
		if m, _ := machine.Root().Module("kept"); len(backup.Meta.Bundles) < 6 || m.GetDigest() == "" {
			t.Errorf("%s: the module is %v, with the bundles %v", commit, m, backup.Meta.Bundles)
		}

		if keyring := must(seal.Load(dir)); !bytes.Equal(keyring.Encode(), must(os.ReadFile(filepath.Join(dir, seal.FileName)))) {
			t.Errorf("%s: the keyring does not open whole", commit)
		}
		scheduled := must(List(filepath.Join(dir, "backups")))
		if len(scheduled) == 0 {
			t.Fatalf("%s: no scheduled backup is found", commit)
		}
		must(archive.Open(bytes.NewReader(must(os.ReadFile(scheduled[0].Path)))))
	}
}

// isSameRow disregards what a replay of the first release's entries adds.
func isSameRow(then, now proto.Message) bool {
	return cmp.Equal(then, now, protocmp.Transform(), protocmp.IgnoreFields(new(commandv1.NodeRow), "registered_at", "reported_at"),
		protocmp.IgnoreFields(new(commandv1.BundleRow), "create_revision", "modify_revision"))
}

func TestNewerDataIsRefused(t *testing.T) {
	const want = "was written by a newer trivet: it has version 7, and this build reads up to version 1"
	dir := unpackDataDir(t, released.Last())
	keyring := filepath.Join(dir, seal.FileName)
	if err := errors.Join(os.WriteFile(filepath.Join(dir, format.FileName), []byte("7\n"), 0o600),
		os.WriteFile(keyring, append([]byte("version 7\n"), must(os.ReadFile(keyring))...), 0o600)); err != nil {
		t.Fatal(err)
	}
	_, keyringErr := seal.Load(dir)
	_, backupErr := archive.Open(bytes.NewReader(bytes.Replace(must(os.ReadFile(findReleased(released.Last(), "backup.snap"))),
		[]byte(`"format": 1`), []byte(`"format": 7`), 1)))
	for prefix, err := range map[string]error{
		dir: replica.Recover(dir, onlySelf), "the keyring": keyringErr, "the snapshot of trivet " + released.Last(): backupErr,
	} {
		if err == nil || !strings.Contains(err.Error(), prefix+" "+want) {
			t.Errorf("got %v, want %s %s", err, prefix, want)
		}
	}
}

func TestNewerRaftSnapshotIsRefused(t *testing.T) {
	dir := unpackDataDir(t, released.Last())
	snaps := must(logstore.OpenSnapshots(filepath.Join(dir, "raft"), 2, nil))
	sink := must(snaps.Create(raft.SnapshotVersionMax, 1000, 1000, raft.Configuration{}, 0, nil))
	header := &commandv1.SnapshotHeader{Format: 1, Schema: fsm.SchemaVersion, CommandVersion: 700}
	must(protodelim.MarshalTo(sink, &commandv1.SnapshotFrame{Frame: &commandv1.SnapshotFrame_Header{Header: header}}))
	if err := errors.Join(sink.Close(), snaps.Close()); err != nil {
		t.Fatal(err)
	}
	if err := replica.Recover(dir, onlySelf); err == nil || !strings.Contains(err.Error(), "it has command version 700, and this build") {
		t.Errorf("Recover() = %v, want a refusal with both versions", err)
	}
}
