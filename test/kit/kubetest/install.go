//go:build linux

package kubetest

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

const (
	// Namespace is the namespace and the release name of the installation.
	Namespace = "trivet"
	// Toolbox is an image with busybox, nginx and the programs in ./sample and
	// ./meshproxy. It has no entry point.
	Toolbox = "localhost/toolbox:1"

	repository = "localhost/trivet"
)

func (c *Cluster) loadToolbox(ctx context.Context) error {
	build := exec.CommandContext(ctx, "go", "build", "-o", c.Dir, "trivet/test/kit/kubetest/sample", "trivet/test/kit/kubetest/meshproxy")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if _, err := output(build); err != nil {
		return err
	}
	return c.LoadPrograms(ctx, Toolbox, c.Sample(), filepath.Join(c.Dir, "meshproxy"), "nginx")
}

// Sample returns the path of the program in ./sample.
func (c *Cluster) Sample() string { return filepath.Join(c.Dir, "sample") }

// Binary returns the path of the installed trivet binary, which every user may run.
func (c *Cluster) Binary() string { return filepath.Join(c.Dir, "bin/trivet") }

// Source returns the root of trivet's source tree.
func (c *Cluster) Source() string { return c.source }

// Chart returns the directory of the Helm chart.
func (c *Cluster) Chart() string { return filepath.Join(c.source, "deploy/helm/trivet") }

// LoadPrograms imports an image on every node. The image has busybox and the given
// programs of this machine in /bin, with their libraries. If a program is the absolute path
// of a directory, its contents are added to the root of the image.
func (c *Cluster) LoadPrograms(ctx context.Context, image string, programs ...string) error {
	_, err := output(c.script(ctx, "toolbox", append([]string{image}, programs...)...))
	return err
}

// LoadTrivet imports an image of [Cluster.Binary] with the given tag on every node.
func (c *Cluster) LoadTrivet(ctx context.Context, tag string) error {
	_, err := output(c.script(ctx, "image", repository+":"+tag, c.Binary()))
	return err
}

// LoadBinary makes the static binary exe the [Cluster.Binary], and imports its image on
// every node. The tag depends only on the content.
func (c *Cluster) LoadBinary(ctx context.Context, exe string) (tag string, err error) {
	if _, err := output(exec.CommandContext(ctx, "install", "-D", exe, c.Binary())); err != nil {
		return "", err
	}
	content, err := os.ReadFile(exe)
	if err != nil {
		return "", err
	}
	tag = fmt.Sprintf("sha-%.6x", sha256.Sum256(content))
	return tag, c.LoadTrivet(ctx, tag)
}

// AddVolumes adds persistent volumes. A volume is not reused after its claim is deleted.
func (c *Cluster) AddVolumes(ctx context.Context) error {
	_, err := output(c.script(ctx, "volumes"))
	return err
}

// Install replaces any earlier installation with a new one that runs the static binary
// exe, and waits until it is ready. args are passed to "helm install".
func (c *Cluster) Install(ctx context.Context, exe string, args ...string) error {
	command := []string{"helm", "install", Namespace, c.Chart(), "-n", Namespace, "--create-namespace", "--wait"}
	return c.InstallWith(ctx, exe, append(command, args...))
}

// InstallWith is like [Cluster.Install] for a whole "helm install" command, which runs in
// the root of the repository.
func (c *Cluster) InstallWith(ctx context.Context, exe string, command []string) error {
	if err := c.purge(ctx); err != nil {
		return err
	}
	tag, err := c.LoadBinary(ctx, exe)
	if err != nil {
		return err
	}
	// A later --timeout in command takes precedence.
	_, err = c.Run(ctx, Laptop, slices.Concat([]string{"env", "-C", c.source}, command[:2], []string{"--timeout=2m"}, command[2:], []string{
		"--set", "image.repository=" + repository + ",image.tag=" + tag,
	})...)
	return err
}

// purge removes an earlier installation with the servers' state.
func (c *Cluster) purge(ctx context.Context) error {
	if _, err := os.Stat(c.Binary()); os.IsNotExist(err) {
		return nil
	}
	const script = `helm uninstall "$0" -n "$0" --ignore-not-found --no-hooks
		kubectl -n "$0" delete pods,persistentvolumeclaims,secrets,configmaps --all --grace-period=3`
	if _, err := c.Run(ctx, Laptop, "sh", "-ec", script, Namespace); err != nil {
		return err
	}
	return c.AddVolumes(ctx)
}
