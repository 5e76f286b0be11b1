package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"trivet/test/kit/formattest"
	"trivet/test/kit/released"
)

// workDir is fixed, because some files hold absolute paths.
const workDir = "/tmp/trivet-recording"

// nobody is the user and the group that record in place of root.
const nobody = 65534

// byTest returns the recorder for a format that the tests of a package pass to [formattest.Run].
func byTest(pkg string) recorder {
	return func(commit, dir string) error { return runTest(commit, pkg, dir) }
}

func runTest(commit, pkg, dir string) error {
	if err := os.Mkdir(workDir, 0o755); err != nil {
		return err
	}
	defer os.RemoveAll(workDir)
	bin, home := filepath.Join(workDir, "bin"), filepath.Join(workDir, "home")
	trivet, err := released.Build(commit)
	if err != nil {
		return err
	}
	// The test may run as another user, who cannot read the cache.
	if err := errors.Join(os.CopyFS(bin, os.DirFS(filepath.Dir(trivet))), os.Mkdir(home, 0o700)); err != nil {
		return err
	}
	args := []string{filepath.Join(bin, "test"), "-test.run=^TestReleased", "-test.timeout=5m"}
	if err := buildTest(commit, pkg, args[0]); err != nil {
		return err
	}
	if os.Geteuid() == 0 { // as root, a node would record this machine
		if err := os.Chown(home, nobody, nobody); err != nil {
			return err
		}
		args = append([]string{"setpriv", fmt.Sprint("--reuid=", nobody), fmt.Sprint("--regid=", nobody), "--clear-groups"}, args...)
	}
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = home
	format, path := filepath.Base(dir), bin+":"+os.Getenv("PATH")
	cmd.Env = []string{"HOME=" + home, "PATH=" + path, "TZ=UTC", formattest.RecordVariable + "=" + format}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return os.CopyFS(dir, os.DirFS(home))
}

// buildTest compiles a package of a release with this checkout's tests of released files.
func buildTest(commit, pkg, out string) error {
	source, sourceErr := released.Source(commit)
	checkout, err := os.Getwd()
	if err := errors.Join(sourceErr, err); err != nil {
		return err
	}
	replace := make(map[string]string)
	for _, pattern := range []string{pkg + "/released*_test.go", "test/kit/formattest/formattest.go", "test/kit/released/*.*"} {
		files, _ := filepath.Glob(pattern) // the pattern is valid
		for _, file := range files {
			replace[filepath.Join(source, file)] = filepath.Join(checkout, file)
		}
	}
	overlay, _ := json.Marshal(map[string]any{"Replace": replace}) // strings always encode
	if err := os.WriteFile(out+".json", overlay, 0o600); err != nil {
		return err
	}
	cmd := exec.Command("go", "-C", source, "test", "-c", "-tags=e2e", "-vet=off", "-overlay="+out+".json", "-o", out, "./"+pkg)
	cmd.Stderr = os.Stderr
	return cmd.Run()
}
