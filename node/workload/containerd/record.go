package containerd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/containerd/containerd/api/services/tasks/v1"
	"github.com/containerd/containerd/api/types/task"
	"github.com/containerd/containerd/v2/core/containers"
	"github.com/containerd/containerd/v2/pkg/namespaces"

	"trivet/internal/sys/netns"
	"trivet/node/workload"
)

// key identifies a container within containerd.
type key struct {
	Namespace string `json:"namespace"`
	ID        string `json:"id"`
}

// String returns "namespace/ID".
func (k key) String() string { return k.Namespace + "/" + k.ID }

// record is a snapshot of one container.
type record struct {
	key
	Labels  map[string]string `json:"labels,omitempty"`
	Created time.Time         `json:"created"`
	Updated time.Time         `json:"updated"`
	// PID is the main process, or 0 if the container is not running.
	PID int `json:"pid,omitempty"`
	// Net is the network namespace of the process.
	Net netns.ID `json:"net,omitzero"`
	// Name comes from Docker; Ports from Docker or the CRI.
	Name  string          `json:"name,omitempty"`
	Ports []workload.Port `json:"ports,omitempty"`
	// Mounts lists the container paths of volumes.
	Mounts []string `json:"mounts,omitempty"`
	// Cgroups is as in [Entry].
	Cgroups []string `json:"cgroups,omitempty"`
	// Env is the environment in the spec. It may hold secrets, so it is not cached.
	Env []string `json:"-"`
	// Files comes from the spec too, and matters once the container has stopped.
	Files *workload.Files `json:"-"`
	// HostNetwork is set if Net is containerd's own namespace. A node that runs in a pod
	// is in a different one.
	HostNetwork bool `json:"hostNetwork,omitempty"`

	// specMemory is what a specBudget has counted for Env, Mounts, Ports and Files, in bytes.
	specMemory int
}

// runtimeID returns the container ID in Kubernetes format, or "" if the container
// is not running.
func (r *record) runtimeID() string {
	switch {
	case r.PID == 0:
		return ""
	case r.Namespace == dockerNamespace:
		return "docker://" + r.ID
	}
	return "containerd://" + r.ID
}

// netPath returns the path of the container's network namespace.
func (r *record) netPath() string { return fmt.Sprintf("/proc/%d/ns/net", r.PID) }

// setProcess records pid and its network namespace, or clears both if the process
// has exited.
func (r *record) setProcess(pid int) {
	r.PID, r.Net = 0, netns.ID{}
	if pid == 0 {
		return
	}
	if id, err := netns.Identify(fmt.Sprintf("/proc/%d/ns/net", pid)); err == nil {
		r.PID, r.Net = pid, id
	}
}

// listContainers lists the containers in all configured namespaces.
func (s *Source) listContainers(ctx context.Context) ([]*record, error) {
	// Fail fast: the containerd client blocks while the daemon is down.
	hostNet, err := daemonNetns(ctx, s.cfg.Address)
	if err != nil {
		return nil, err
	}
	if s.cfg.OwnPod != "" {
		if err := CheckOwnPod(ctx, s.client, s.cfg.OwnPod); err != nil {
			return nil, err
		}
	}
	var out []*record
	listed, budget := map[key]bool{}, newSpecBudget(s.parsed)
	for _, ns := range s.cfg.Namespaces {
		ctx := namespaces.WithNamespace(ctx, ns)
		var all []*record
		if err := visitContainers(ctx, s.client, ns, func(c containers.Container, cri []byte) {
			r := *s.parse(ns, c, cri, budget)
			all, listed[r.key] = append(all, &r), true
		}); err != nil {
			return nil, fmt.Errorf("list containers in %s: %w", ns, err)
		}
		if len(all) == 0 {
			continue
		}
		running, err := s.client.TaskService().List(ctx, &tasks.ListTasksRequest{})
		if err != nil {
			return nil, fmt.Errorf("list tasks in %s: %w", ns, err)
		}
		processes := map[string]*task.Process{}
		for _, t := range running.GetTasks() {
			processes[cmp.Or(t.GetContainerID(), t.GetID())] = t
		}
		for _, r := range all {
			switch t := processes[r.ID]; t.GetStatus() {
			case task.Status_RUNNING, task.Status_PAUSED, task.Status_PAUSING:
				r.setProcess(int(t.GetPid()))
				r.HostNetwork = r.Net == hostNet
			}
			if ns == dockerNamespace && r.PID != 0 {
				s.docker.addMetadata(ctx, r)
			}
			out = append(out, r)
		}
	}
	maps.DeleteFunc(s.parsed, func(k key, _ *record) bool { return !listed[k] })
	return out, nil
}

// extensionCRI is the container extension that holds the CRI configuration.
const extensionCRI = "io.cri-containerd.container.metadata"

// annotationPorts is the annotation in which the kubelet lists declared ports.
const annotationPorts = "io.kubernetes.container.ports"

// parse returns the static part of c's record, which must not be modified.
func (s *Source) parse(namespace string, c containers.Container, cri []byte, budget *specBudget) *record {
	k := key{namespace, c.ID}
	if r := s.parsed[k]; r != nil && r.Updated.Equal(c.UpdatedAt) {
		return r
	}
	r := &record{key: k, Labels: c.Labels, Created: c.CreatedAt, Updated: c.UpdatedAt, Ports: parseCRIPorts(cri)}
	if c.Spec != nil {
		r.Mounts, r.Env = parseSpec(c.Spec.GetValue())
		r.Files, r.Cgroups = parseFiles(c.Spec.GetValue()), parseCgroups(c)
	}
	if !budget.admit(r) {
		s.cfg.Logger.Warn("ignoring the spec of a container, because those of its namespace are too large",
			"container", k.String(), "namespace", r.Labels[criPodNamespace])
	}
	if s.parsed == nil {
		s.parsed = map[key]*record{}
	}
	s.parsed[k] = r
	return r
}

// runtimeMounts are added to every container by the runtime.
var runtimeMounts = []string{"/etc/hosts", "/etc/hostname", "/etc/resolv.conf", "/dev/shm", "/dev/termination-log"}

// parseSpec returns the volume paths and the environment in an OCI runtime spec. env is
// nil only if the spec is invalid.
func parseSpec(specification []byte) (mounts, env []string) {
	var spec struct {
		Mounts  []struct{ Destination, Type string }
		Process struct{ Env []string }
	}
	if json.Unmarshal(specification, &spec) != nil {
		return nil, nil
	}
	for _, m := range spec.Mounts {
		if m.Type == "bind" && !slices.Contains(runtimeMounts, m.Destination) {
			mounts = append(mounts, m.Destination)
		}
	}
	return mounts, append([]string{}, spec.Process.Env...)
}

// parseFiles returns the bind mounts and the user in an OCI runtime spec, or nil if it is invalid.
func parseFiles(specification []byte) *workload.Files {
	var spec struct {
		Mounts  []struct{ Destination, Type, Source string }
		Process struct {
			User struct {
				UID, GID       uint32
				AdditionalGids []uint32
			}
			Capabilities struct{ Effective []string }
		}
	}
	if json.Unmarshal(specification, &spec) != nil {
		return nil
	}
	user, caps := spec.Process.User, spec.Process.Capabilities.Effective
	readsAll := slices.Contains(caps, "CAP_DAC_OVERRIDE") || slices.Contains(caps, "CAP_DAC_READ_SEARCH")
	files := &workload.Files{
		Sources: map[string]string{}, UID: user.UID, Groups: append(user.AdditionalGids, user.GID),
		Privileged: readsAll && user.UID == 0, // other users lose their capabilities in execve
	}
	for _, m := range spec.Mounts {
		if m.Type == "bind" {
			files.Sources[path.Join("/", m.Destination)] = m.Source
		}
	}
	return files
}

// parseCRIPorts returns the declared ports, or nil if the extension has an unknown
// format.
func parseCRIPorts(extension []byte) []workload.Port {
	var metadata struct {
		Metadata struct {
			Config struct {
				Annotations map[string]string `json:"annotations"`
			}
		}
	}
	if json.Unmarshal(extension, &metadata) != nil {
		return nil
	}
	var ports []struct {
		Name          string `json:"name"`
		ContainerPort uint16 `json:"containerPort"`
		Protocol      string `json:"protocol"`
	}
	if json.Unmarshal([]byte(metadata.Metadata.Config.Annotations[annotationPorts]), &ports) != nil {
		return nil
	}
	var out []workload.Port
	for _, p := range ports {
		protocol := cmp.Or(strings.ToUpper(p.Protocol), workload.TCP)
		if p.ContainerPort != 0 && (protocol == workload.TCP || protocol == workload.UDP) {
			out = append(out, workload.Port{Name: p.Name, Number: p.ContainerPort, Protocol: protocol})
		}
	}
	return out
}
