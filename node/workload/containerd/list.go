package containerd

import (
	"context"
	"errors"
	"io"
	"strings"

	containersapi "github.com/containerd/containerd/api/services/containers/v1"
	"github.com/containerd/containerd/v2/client"
	"github.com/containerd/containerd/v2/core/containers"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"google.golang.org/grpc"
)

// visitContainers calls visit for each container of a namespace, with its CRI extension, which
// may be nil. Unlike the client's List, it holds one at a time, because pods choose their size.
func visitContainers(ctx context.Context, c *client.Client, namespace string, visit func(c containers.Container, cri []byte)) error {
	ctx, cancel := context.WithCancel(namespaces.WithNamespace(ctx, namespace))
	defer cancel()
	stream, err := containersapi.NewContainersClient(c.Conn().(grpc.ClientConnInterface)).ListStream(ctx, new(containersapi.ListContainersRequest))
	if err != nil {
		return err
	}
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		listed := m.GetContainer()
		out := containers.Container{
			ID: listed.GetID(), Labels: trimLabels(listed.GetLabels()),
			CreatedAt: listed.GetCreatedAt().AsTime(), UpdatedAt: listed.GetUpdatedAt().AsTime(),
		}
		if listed.GetSpec() != nil {
			out.Spec = listed.GetSpec()
		}
		visit(out, listed.GetExtensions()[extensionCRI].GetValue())
	}
}

// trimLabels drops the labels that the author of a Kubernetes pod or its image has chosen, except
// one for checkIgnoredLabels.
func trimLabels(labels map[string]string) map[string]string {
	if labels[criPodUID] == "" {
		return labels
	}
	kept, ignored := map[string]string{}, ""
	for name, value := range labels {
		switch name {
		case criKind, criPodName, criPodNamespace, criPodUID, criContainer:
			kept[name] = value
		default:
			if strings.HasPrefix(name, "trivet/") {
				ignored = max(ignored, name)
			}
		}
	}
	if ignored != "" {
		kept[ignored] = labels[ignored]
	}
	return kept
}

const (
	// maxSpecMemory bounds what the records of Kubernetes containers keep of their specs. A
	// namespace may take as much as it leaves free.
	maxSpecMemory = 64 << 20
	// elementMemory is what a variable, a mount or a port takes besides its text.
	elementMemory = 48
)

// A specBudget counts the specMemory of records.
type specBudget struct {
	total       int
	byNamespace map[string]int
}

func newSpecBudget(records map[key]*record) *specBudget {
	b := &specBudget{byNamespace: map[string]int{}}
	for _, r := range records {
		b.add(r)
	}
	return b
}

func (b *specBudget) add(r *record) {
	b.total += r.specMemory
	b.byNamespace[r.Labels[criPodNamespace]] += r.specMemory
}

// admit counts a new record. If that does not fit, it drops what r has from the spec and returns
// false. The container's environment is then read from its process.
func (b *specBudget) admit(r *record) bool {
	if !r.isKubernetes() {
		return true // only the machine's administrator starts such containers
	}
	size := (len(r.Env) + len(r.Mounts)) * elementMemory
	for _, entry := range r.Env {
		size += len(entry)
	}
	for _, mount := range r.Mounts {
		size += len(mount)
	}
	for _, port := range r.Ports {
		size += elementMemory + len(port.Name)
	}
	if r.Files != nil {
		size += 4 * len(r.Files.Groups)
		for destination, source := range r.Files.Sources {
			size += elementMemory + len(destination) + len(source)
		}
	}
	if b.byNamespace[r.Labels[criPodNamespace]]+size > maxSpecMemory-b.total-size {
		r.Env, r.Mounts, r.Ports, r.Files = nil, nil, nil, nil
		return false
	}
	r.specMemory = size
	b.add(r)
	return true
}
