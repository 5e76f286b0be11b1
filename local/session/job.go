package session

import (
	"context"
	"net"
	"net/netip"
	"os/exec"
	"strings"
	"time"

	"trivet/client"
	"trivet/client/capture"
	"trivet/local/files"
	"trivet/local/network/sidecar"
	"trivet/local/runsession"
)

// OwnKey is the value of --key that stands for the user's key. [Run] replaces it in [Config.Specs].
const OwnKey = "mine"

// maxNameLength is the limit of [client.InterceptSpec.Name].
const maxNameLength = 63

// A Job is the work that runs while the intercepts are active. All fields are optional.
type Job struct {
	// Command is the user's command and its arguments.
	Command []string
	// Container is [Command.Container].
	Container *sidecar.Command
	// Elevate asks for the privileges that the job needs in a namespace, before anything is
	// intercepted. If background is not nil, that process will run the job instead, without a
	// terminal. release is called when the job has ended or background is ready.
	Elevate func(ctx context.Context, namespace string, background *exec.Cmd) (release func(), err error)
	// HasOwnLocalhost, if not nil, reports whether Dial leads elsewhere than to this machine's localhost.
	HasOwnLocalhost func() bool
	// Dial is [client.InterceptSpec.Dial] for loopback addresses.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Launch, if set, makes the job a session that other commands can join, and prepares
	// it. Its context lasts until all commands have exited. The default applies [Config.Pod].
	Launch func(context.Context, *Runtime) (runsession.Setup, error)
}

// RunsCommands reports whether the job has a command, or may get one.
func (j Job) RunsCommands() bool { return len(j.Command) > 0 || j.Launch != nil }

// A Config says where a [Job] runs and what it intercepts.
type Config struct {
	Host     Host
	Reporter Reporter
	// Console is for the job's command.
	Console Console
	// Specs has at least one element. The first names the pod, and need not be an intercept: see [NeedsIntercept].
	Specs []client.InterceptSpec
	// Pod selects the environment and the files of a job without [Job.Launch].
	Pod   files.Options
	Route client.Route
	// UserName is the name of the session in the cluster.
	UserName string
	// Settings is [runsession.Info.Settings].
	Settings string
	// NoCapture keeps no requests for replay and the console.
	NoCapture bool
	// Masking applies to the requests that are kept.
	Masking capture.Masking
	// HasTimeout is set if the user has limited the start, which then does not wait for a workload's first pod.
	HasTimeout bool
}

// A Host is the program that runs a [Job]. It knows the user's configuration.
type Host interface {
	// Context returns the cluster to use.
	Context() (client.Context, error)
	// StateDir returns the directory in which the user's commands find each other.
	StateDir() (string, error)
	// TimeoutOr limits ctx to the user's timeout, or else to fallback.
	TimeoutOr(ctx context.Context, fallback time.Duration) (context.Context, context.CancelFunc)
	// ListLocalPorts returns the ports of localhost at which the workload itself listens.
	ListLocalPorts(ctx context.Context, pool *client.Pool, namespace, workload string) []uint16
}

// An Origin is the container that a command stands in for. Unknown names are empty.
type Origin struct {
	Pod, Container string
	// SubstituteWorkload is the workload of Pod if the requested one has no replicas.
	SubstituteWorkload string
	// HasNetwork is set if the command reaches the cluster through Pod.
	HasNetwork bool
	// NamesOnly is set if it reaches Services by name, but no address of a pod.
	NamesOnly bool
}

// NeedsIntercept is false for the spec of a job that only uses the pod.
func NeedsIntercept(spec client.InterceptSpec) bool {
	return spec.LocalPort != 0 || spec.Replace || spec.Filter.String() != ""
}

// WorkloadName returns the name by which a session lists a reference such as deploy/web. It is
// also the default name of an intercept.
func WorkloadName(workload string) string {
	name, _, _ := strings.Cut(workload[strings.LastIndexByte(workload, '/')+1:], ":")
	return strings.TrimRight(name[:min(len(name), maxNameLength)], "._-")
}

// IsLoopback reports whether a [client.InterceptSpec.LocalHost] stays on the loopback interface.
func IsLoopback(address string) bool {
	ip, _ := netip.ParseAddr(strings.Trim(address, "[]"))
	return address == "" || address == "localhost" || ip.IsLoopback()
}
