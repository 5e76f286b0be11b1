// Record has each released build write the files that package formats opens. It records only the
// formats that lack a directory, and runs at the root of the checkout.
package main

import (
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"trivet/test/kit/released"
)

// A recorder has the build of a commit write the files of one format into dir, which is absolute and empty.
type recorder func(commit, dir string) error

// recorders holds the formats by the name of their directory.
var recorders = map[string]recorder{
	"columns":    byTest("test/formats/files"),
	"config":     byTest("test/formats/files"),
	"containers": byTest("node/workload/containerd"),
	"handover":   byTest("node/supervisor"),
	"home":       byTest("test/formats/files"),
	"log":        recordLogs,
	"module":     byTest("test/formats/files"),
	"pki":        byTest("test/formats/files"),
	"postgres":   byTest("node/observe/sink/postgres"),
	"rows":       byTest("test/formats/files"),
	"secret":     byTest("cluster/kubernetes/bootstrap"),
}

func main() {
	for _, commit := range released.Commits() {
		for _, format := range slices.Sorted(maps.Keys(recorders)) {
			if err := recordIfMissing(commit, format); err != nil {
				log.Fatalf("record %s of %s: %v", format, commit, err)
			}
		}
	}
}

func recordIfMissing(commit, format string) error {
	dir, err := filepath.Abs(filepath.Join(released.Files(commit), format))
	if err != nil {
		return err
	}
	if _, err := os.Stat(dir); err == nil {
		return nil
	}
	fmt.Println("recording", format, "of", commit)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	if err := recorders[format](commit, dir); err != nil {
		return errors.Join(err, os.RemoveAll(dir))
	}
	return nil
}
