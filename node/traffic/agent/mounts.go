package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"trivet/internal/interceptmd"
	"trivet/node/traffic/podnet"
	"trivet/node/traffic/volumes"
	"trivet/node/workload"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
)

const (
	// These values are those of the stock agent.
	exportsDir     = "/tel_app_exports/"
	mountsVariable = "TELEPRESENCE_MOUNTS"
	mountReadOnly  = 1

	// maxMounts and maxMountPath keep a message within the limits of the servers.
	maxMounts, maxMountPath = 256, 512
)

// secretsProvider matches the directories that stock agents list in place of the volumes
// below them.
var secretsProvider = regexp.MustCompile(`^/var/run/secrets/[^/]+`)

// sftpPort returns the port at which stock clients reach the pod's volumes, or 0. The
// address must identify the pod.
func sftpPort(pod *workload.Pod) int32 {
	if podnet.Of(pod).HasNamespace() && slices.ContainsFunc(pod.Containers, func(c workload.Container) bool { return len(c.Volumes()) > 0 }) {
		return interceptmd.SFTPPort
	}
	return 0
}

// describeContainer returns the environment and the mounts of c for a stock client. The
// budget and the error are those of appEnvironment.
func describeContainer(pod *workload.Pod, c workload.Container, budget *int) (*manager.AgentInfo_ContainerInfo, error) {
	info := new(manager.AgentInfo_ContainerInfo)
	var mountErr, envErr error
	if sftpPort(pod) != 0 {
		info.MountPoint = exportsDir + c.Name
		info.Mounts, mountErr = listMounts(c, budget)
	}
	info.Environment, envErr = appEnvironment(c, budget)
	if len(info.Mounts) > 0 {
		info.Environment[mountsVariable] = strings.Join(slices.Sorted(maps.Keys(info.Mounts)), ":")
	}
	if envErr != nil && mountErr != nil {
		return info, fmt.Errorf("%w; %w", envErr, mountErr)
	}
	return info, errors.Join(envErr, mountErr)
}

// listMounts uses at most half of *budget.
func listMounts(c workload.Container, budget *int) (map[string]int32, error) {
	mounts, reserved := map[string]int32{}, *budget/2
	var omitted []string
	for _, v := range c.Volumes() {
		name := cmp.Or(secretsProvider.FindString(v.GetPath()), v.GetPath())
		size := 2*(len(name)+variableOverhead) + len(mountsVariable)
		if len(mounts) == maxMounts || len(name) > maxMountPath || *budget-size < reserved || !isText(name) || strings.Contains(name, ":") {
			omitted = append(omitted, name)
			continue
		}
		mounts[name] = mountReadOnly
		*budget -= size
	}
	if len(omitted) > 0 {
		return mounts, fmt.Errorf("%s omits %s", mountsVariable, formatNames(omitted))
	}
	return mounts, nil
}

// dialForClient makes an outbound connection that the manager has admitted. SFTP has no
// authentication, so its port exists only here and nothing listens in the pod.
func (c *Config) dialForClient(ctx context.Context, network, address string) (net.Conn, error) {
	if address != netip.AddrPortFrom(c.Pod.IP, interceptmd.SFTPPort).String() {
		return podnet.Of(c.Pod).DialContext(ctx, network, address)
	}
	if network != "tcp" || sftpPort(c.Pod) == 0 {
		return nil, fmt.Errorf("pod %s serves no volumes over %s", c.Pod.Name, network)
	}
	export := volumes.Export{Owner: "namespace " + c.Pod.Namespace, Containers: map[string]workload.Container{}}
	for _, container := range c.Pod.Containers {
		export.Containers[exportsDir+container.Name] = container
	}
	near, far := tunnel.Pipe()
	// The session ends when the tunnel closes near.
	if _, err := c.Volumes.Start(context.WithoutCancel(ctx), far, export); err != nil {
		return nil, err
	}
	return near, nil
}
