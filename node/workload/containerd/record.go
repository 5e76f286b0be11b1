//go:build linux

package containerd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	containersapi "github.com/containerd/containerd/api/services/containers/v1"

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
	// Shim is containerd's name for the runtime, such as "io.containerd.runc.v2". Handler is the
	// CRI's, which only the sandbox of a pod with a RuntimeClass has.
	Shim    string `json:"shim,omitempty"`
	Handler string `json:"handler,omitempty"`
	// PID is the main process, or 0 if the container is not running.
	PID int `json:"pid,omitempty"`
	// Net is the network namespace of the process.
	Net netns.ID `json:"net,omitzero"`
	// Name comes from Docker; Ports from the CRI, or from Docker and the kernel.
	Name  string          `json:"name,omitempty"`
	Ports []workload.Port `json:"ports,omitempty"`
	// HasHealthCheck comes from Docker.
	HasHealthCheck bool `json:"hasHealthCheck,omitempty"`
	// Mounts lists the container paths of volumes.
	Mounts []string `json:"mounts,omitempty"`
	// Cgroups is as in [Entry].
	Cgroups []string `json:"cgroups,omitempty"`
	// Env is the environment in the spec. It may hold secrets, so it is not cached.
	Env workload.Env `json:"-"`
	// Files comes from the spec too, and matters once the container has stopped.
	Files *workload.Files `json:"-"`
	// HostNetwork is set if Net is containerd's own namespace. A node that runs in a pod
	// is in a different one.
	HostNetwork bool `json:"hostNetwork,omitempty"`
}

// runtimeID returns the container ID in Kubernetes format, or "" if the container
// is not running.
func (r *record) runtimeID() string {
	switch {
	case r.PID == 0:
		return ""
	case isDocker(r.Namespace):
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
	pids, complete, err := s.findProcesses(ctx)
	if err != nil {
		return nil, err
	}
	s.shimsBusy = !complete
	records := s.store.list()
	// Ask only if in doubt, because containerd reads all containers to answer.
	if s.cfg.OwnPod != "" && !slices.ContainsFunc(records, func(r *record) bool { return r.Labels[criPodUID] == s.cfg.OwnPod }) {
		if err := CheckOwnPod(ctx, s.store.client, s.cfg.OwnPod); err != nil {
			return nil, err
		}
	}
	for i, stored := range records {
		r := *stored
		r.setProcess(pids[r.key])
		r.HostNetwork = r.Net == hostNet
		if isDocker(r.Namespace) && r.PID != 0 {
			s.docker.addMetadata(ctx, &r)
		}
		records[i] = &r
	}
	records = slices.DeleteFunc(records, func(r *record) bool { return !s.cfg.selects(r) })
	s.scanListeners(records)
	for _, r := range records {
		r.Ports = s.listeners[r.key].merge(r.Ports)
	}
	return records, nil
}

// These container extensions hold the CRI configuration of a container and of a pod's sandbox.
const (
	extensionCRI        = "io.cri-containerd.container.metadata"
	extensionCRISandbox = "io.cri-containerd.sandbox.metadata"
)

// A runtimeSpec is a subset of an OCI runtime spec.
type runtimeSpec struct {
	Mounts  []struct{ Destination, Type, Source string }
	Process struct {
		Env  []string
		User struct {
			UID, GID       uint32
			AdditionalGids []uint32
		}
		Capabilities struct{ Effective []string }
	}
	Linux linuxSpec
}

type linuxSpec struct{ CgroupsPath string }

// parseIdentity returns a record with only the fields that name c.
func parseIdentity(k key, c *containersapi.Container) *record {
	r := newRecord(k, c)
	var spec struct{ Linux linuxSpec }
	if json.Unmarshal(c.GetSpec().GetValue(), &spec) == nil {
		r.Cgroups = spec.Linux.listCgroups(k.ID)
	}
	return r
}

// parseContainer returns the static part of c's record.
func (s *Source) parseContainer(k key, c *containersapi.Container) *record {
	r := newRecord(k, c)
	r.Ports = parseCRIPorts(c.GetExtensions()[extensionCRI].GetValue())
	r.Shim, r.Handler = c.GetRuntime().GetName(), parseCRIHandler(c.GetExtensions()[extensionCRISandbox].GetValue())
	var spec runtimeSpec
	if json.Unmarshal(c.GetSpec().GetValue(), &spec) == nil {
		r.Mounts, r.Files, r.Cgroups = spec.listVolumes(), spec.describeFiles(), spec.Linux.listCgroups(k.ID)
		r.Env = workload.NewEnv(spec.Process.Env, func() ([]string, error) { return s.loadEnv(k) })
		if envBytes(spec.Process.Env) > maxKeptEnvBytes {
			r.Env.Entries = nil
		}
	}
	return r
}

// maxKeptEnvBytes is the size above which an environment is read on demand. In a namespace with
// thousands of Services, the kubelet gives every container a megabyte of variables.
const maxKeptEnvBytes = 256 << 10

// envBytes returns the memory that the entries of an environment take.
func envBytes(entries []string) (n int) {
	const stringHeader = 16
	for _, entry := range entries {
		n += stringHeader + len(entry)
	}
	return n
}

// loadEnv reads an environment that was not kept.
func (s *Source) loadEnv(k key) ([]string, error) {
	ctx, cancel := context.WithTimeout(s.store.ctx, s.cfg.Timeout)
	defer cancel()
	c, err := s.store.get(ctx, k)
	if err != nil {
		return nil, fmt.Errorf("read it from containerd: %w", err)
	}
	var spec runtimeSpec
	err = json.Unmarshal(c.GetSpec().GetValue(), &spec)
	return spec.Process.Env, err
}

func newRecord(k key, c *containersapi.Container) *record {
	return &record{key: k, Labels: c.GetLabels(), Created: c.GetCreatedAt().AsTime(), Updated: c.GetUpdatedAt().AsTime()}
}

// runtimeMounts are added to every container by the runtime.
var runtimeMounts = []string{"/etc/hosts", "/etc/hostname", "/etc/resolv.conf", "/dev/shm", "/dev/termination-log"}

// listVolumes returns the container paths of the volumes.
func (spec *runtimeSpec) listVolumes() (mounts []string) {
	for _, m := range spec.Mounts {
		if m.Type == "bind" && !slices.Contains(runtimeMounts, m.Destination) {
			mounts = append(mounts, m.Destination)
		}
	}
	return mounts
}

// listCgroups returns [Entry.Cgroups] for the container with the given ID, following the
// rules of runc.
func (spec linuxSpec) listCgroups(id string) []string {
	// The cgroupfs driver takes any path literally.
	suffixes := []string{path.Join("/", cmp.Or(spec.CgroupsPath, id))}
	if parts := strings.Split(spec.CgroupsPath, ":"); len(parts) == 3 {
		slice := cmp.Or(parts[0], "system.slice")
		if slice == "-.slice" { // systemd's name for the root
			slice = ""
		}
		suffixes = append(suffixes, path.Join("/", slice, parts[1]+"-"+parts[2]+".scope"))
	}
	return suffixes
}

// describeFiles returns the bind mounts and the user.
func (spec *runtimeSpec) describeFiles() *workload.Files {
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

// parseCRIHandler returns a sandbox's runtime handler, or "" if the extension has an unknown format.
func parseCRIHandler(extension []byte) string {
	var sandbox struct {
		Metadata struct{ RuntimeHandler string }
	}
	_ = json.Unmarshal(extension, &sandbox) // the shim and the network still tell about the runtime
	return sandbox.Metadata.RuntimeHandler
}

// parseCRIPorts returns the declared ports, or nil if the extension has an unknown
// format.
func parseCRIPorts(extension []byte) []workload.Port {
	var metadata struct {
		Metadata struct {
			Config struct {
				Annotations struct {
					Ports string `json:"io.kubernetes.container.ports"`
				}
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
	if json.Unmarshal([]byte(metadata.Metadata.Config.Annotations.Ports), &ports) != nil {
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
