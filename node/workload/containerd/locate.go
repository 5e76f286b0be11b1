//go:build linux

package containerd

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/continuity/fs"
	"github.com/prometheus/procfs"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// kubernetesNamespace is the containerd namespace that the kubelet uses.
const kubernetesNamespace = "k8s.io"

var errForeign error = errs.Errorf(codes.FailedPrecondition, "wrong containerd: it does not run the node's own pod").
	WithHint("remove or correct the chart's value node.containerdSocket")

// dockerOwnSocket is that of a containerd that the Docker daemon has started.
const dockerOwnSocket = "/run/docker/containerd/containerd.sock"

// usualSockets lists the sockets of k3s and RKE2, of k0s, of MicroK8s, of Docker, and the default.
var usualSockets = []string{
	"/run/k3s/containerd/containerd.sock",
	"/run/k0s/containerd.sock",
	"/var/snap/microk8s/common/run/containerd.sock",
	dockerOwnSocket,
	DefaultAddress,
}

// FindSocket returns the first of containerd's usual sockets that exists below the
// directory root, without that prefix. It returns "" if there is none.
func FindSocket(root string) string {
	for _, socket := range usualSockets {
		if _, err := os.Stat(root + socket); err == nil {
			return socket
		}
	}
	return ""
}

// FindDocker returns the settings that select the containers of this machine's Docker daemon,
// which must be running. It honors DOCKER_HOST and CONTAINERD_ADDRESS.
func FindDocker(ctx context.Context) (*Settings, error) {
	const hint = "trivet needs Docker Engine on this machine; it cannot see into Docker Desktop, or a remote or rootless engine"
	socket := strings.TrimPrefix(cmp.Or(os.Getenv("DOCKER_HOST"), DefaultDocker), "unix://")
	var info struct{ Containerd struct{ Address string } } // since Docker 27
	d := newDocker(socket, nil)
	d.client.Timeout = DefaultTimeout
	if err := d.get(ctx, "/info", &info); err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "cannot reach Docker at %s: %w", socket, err).WithHint(hint)
	}
	candidates := []string{dockerOwnSocket, DefaultAddress}
	if known := cmp.Or(os.Getenv("CONTAINERD_ADDRESS"), info.Containerd.Address); known != "" {
		candidates = []string{known}
	}
	var err error
	for _, address := range candidates {
		if _, err = daemonNetns(ctx, address); err == nil {
			return &Settings{Address: address, Docker: socket, Namespaces: []string{dockerNamespace}}, nil
		}
	}
	return nil, errs.Errorf(codes.FailedPrecondition, "cannot reach Docker's containerd: %w", err).
		WithHint("if it has another socket, set CONTAINERD_ADDRESS; " + hint)
}

// LocateFromContainer returns the path at which process pid, which runs in a container with
// the host's PID namespace, reaches the host's socket. If socket is empty, it is that of the
// containerd that started the container. The path is valid for as long as the container runs.
func LocateFromContainer(pid int, socket string) (string, error) {
	s, err := findShim(pid)
	if err != nil {
		return "", fmt.Errorf("find the container's runtime: %w", err)
	}
	root := fmt.Sprintf("/proc/%d/root", s.pid)
	// The kernel would resolve a link such as /var/run against the container's root.
	return fs.RootPath(root, cmp.Or(socket, s.socket, FindSocket(root), DefaultAddress))
}

// HasStarted reports whether process pid runs in a container of containerd, such as one of
// Docker, with the host's PID namespace.
func HasStarted(pid int) bool {
	s, err := findShim(pid)
	return err == nil && s.socket != ""
}

// CheckRuntime returns an error if process pid, in a pod with the host's PID namespace, was
// started by CRI-O or Docker.
func CheckRuntime(pid int) error {
	s, err := findShim(pid)
	if err != nil || s.otherRuntime == "" {
		return err
	}
	return errs.Errorf(codes.FailedPrecondition, "this node runs its pods with %s, and trivet works only with containerd", s.otherRuntime).
		WithHint("select only nodes with containerd in the chart's value node.nodeSelector")
}

// A shim is the process with which a runtime watches over a container.
type shim struct {
	pid          int
	socket       string // of containerd, or empty
	otherRuntime string // "Docker", "CRI-O" or empty
}

// findShim returns the shim among the ancestors of pid. Unless containerd has started
// one, it stands for the first process.
func findShim(pid int) (shim, error) {
	for pid > 1 {
		proc, err := procfs.NewProc(pid)
		if err != nil {
			return shim{}, err
		}
		args, err := proc.CmdLine()
		if err != nil {
			return shim{}, err
		}
		if s, ok := parseShim(pid, args); ok {
			return s, nil
		}
		pid, err = readParent(pid)
		if err != nil {
			return shim{}, err
		}
	}
	return shim{pid: 1}, nil
}

// parseShim reports whether args, the command line of the process pid, is that of a shim.
func parseShim(pid int, args []string) (shim, bool) {
	if len(args) > 0 && strings.HasPrefix(filepath.Base(args[0]), "conmon") {
		return shim{pid: 1, otherRuntime: "CRI-O"}, true
	}
	if i := slices.Index(args, "-address"); i > 0 && i+1 < len(args) && slices.Contains(args, "-namespace") {
		s := shim{pid: pid, socket: args[i+1]}
		if slices.ContainsFunc(args, isDocker) {
			s.otherRuntime = "Docker"
		}
		return s, true
	}
	return shim{}, false
}

// CheckOwnPod returns an error unless the daemon behind c runs the Kubernetes pod with the
// given UID. A machine that also has Docker often has two daemons.
func CheckOwnPod(ctx context.Context, c *client.Client, uid string) error {
	ctx = namespaces.WithNamespace(ctx, kubernetesNamespace)
	found, err := c.ContainerService().List(ctx, fmt.Sprintf("labels.%q==%q", criPodUID, uid))
	if err != nil || len(found) > 0 {
		return err
	}
	return errForeign
}
