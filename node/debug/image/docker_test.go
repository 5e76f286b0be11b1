//go:build e2e

package image

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/containerdtest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// startDocker starts a Docker daemon on d and returns its socket.
func startDocker(t *testing.T, d *containerdtest.Daemon) string {
	t.Helper()
	for _, program := range []string{"dockerd", "docker"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("a Docker engine cannot be started here: %s is not installed (Debian package docker.io)", program)
		}
	}
	dir := filepath.Dir(d.Address)
	socket := dir + "/docker.sock"
	if err := os.WriteFile(dir+"/docker.json", []byte("{}"), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("dockerd", "--host=unix://"+socket, "--containerd="+d.Address, "--config-file="+dir+"/docker.json",
		"--data-root="+dir+"/data", "--exec-root="+dir+"/exec", "--pidfile="+dir+"/docker.pid", "--storage-driver=vfs", "--bridge=none", "--iptables=false")
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS}
	cmd.Stderr = t.Output()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	running, exited := context.WithCancelCause(context.Background())
	go func() { exited(cmd.Wait()) }()
	t.Cleanup(func() { _, _ = cmd.Process.Kill(), <-running.Done() })
	wait.For(t, time.Minute, "Docker to answer", func() error {
		if err := context.Cause(running); err != nil {
			t.Skipf("a Docker engine cannot be started here: %v", err)
		}
		return exec.Command("docker", "-H", "unix://"+socket, "version").Run()
	})
	return socket
}

func TestLoadIntoDocker(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	loader := Loader{Address: d.Address, Docker: startDocker(t, d), DockerOnly: true}
	load := func(name string) error {
		_, err := loader.Load(t.Context(), bytes.NewReader(containerdtest.Tar(t, sample(name).OCI(t)...)), "")
		return err
	}
	if err := load("registry.test/web:1"); err != nil {
		t.Fatal(err)
	}
	if left := d.Inventory(t, namespace); len(left) > 0 {
		t.Errorf("containerd keeps %q for a node that only runs Docker", left)
	}
	loader.DockerOnly = false
	if err := load("registry.test/web:2"); err != nil {
		t.Fatal(err)
	}
	if _, err := d.Client.GetImage(containerdtest.In(t, namespace), "registry.test/web:2"); err != nil {
		t.Error(err)
	}
	if out, err := exec.Command("docker", "-H", "unix://"+loader.Docker, "image", "inspect",
		"registry.test/web:1", "registry.test/web:2").CombinedOutput(); err != nil {
		t.Errorf("docker image inspect: %v: %s", err, out)
	}
	loader.Docker = os.DevNull
	if err := load("registry.test/web:3"); !errtest.Is(err, "INTERNAL: load image into Docker") {
		t.Errorf("Load() with Docker stopped = %v, want %s", err, "INTERNAL: load image into Docker")
	}
}

func TestLoadNamesImages(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	for _, tt := range []struct{ tag, name, wantSuffix string }{{"", "", ":untagged"}, {"v1", "", ":v1"}, {"v1", "web:2", "/library/web:2"}} {
		files := sample("").OCI(t)
		files[1].Data = bytes.Replace(files[1].Data, []byte(`"io.containerd.image.name":""`),
			fmt.Appendf(nil, `"org.opencontainers.image.ref.name":%q`, tt.tag), 1)
		got, err := Loader{Address: d.Address}.Load(t.Context(), bytes.NewReader(containerdtest.Tar(t, files...)), tt.name)
		if err != nil || len(got) != 1 || !strings.HasSuffix(got[0], tt.wantSuffix) {
			t.Fatalf("%+v: Load() = %+v, %v", tt, got, err)
		}
		if _, err := d.Client.GetImage(containerdtest.In(t, namespace), got[0]); err != nil {
			t.Error(err)
		}
	}
}
