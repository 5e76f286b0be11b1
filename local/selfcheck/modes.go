package selfcheck

import (
	"context"
	"net"
	"runtime"

	"trivet/local/network"
	"trivet/local/network/netstack"
	"trivet/local/network/sandbox"
	"trivet/local/session/proctree"
)

// modes lists the ways in which a command can get a pod's network. Each check connects its
// mode to a [standIn] and has another process call the Service by name. It returns an
// [absentError] if this machine does not offer the mode.
var modes = []check{
	{
		name: "namespace", run: withStandIn(checkNamespace),
		claim:  "a command in its own namespaces resolves a name and connects",
		effect: "trivet run cannot use namespaces",
		hint:   "choose another mode with --network",
	},
	{
		name: hostsCheck, run: checkHosts,
		claim:  "any program finds a name in the hosts file, and reaches port 80 and the ports of local servers",
		effect: "trivet connect --hosts may not work",
		hint:   "allow trivet to edit the hosts file and to use 127.0.0.0/8 in your antivirus program, firewall or VPN client, or use --docker",
	},
	{
		name: "proxy", run: withStandIn(checkProxy),
		claim:  "a command that honors http_proxy connects by name",
		effect: "the proxy of trivet connect does not work",
		hint:   loopbackHint,
	},
}

const loopbackHint = "allow trivet to start itself and to use 127.0.0.1 in your firewall, VPN client or antivirus program"

func checkNamespace(ctx context.Context, _ Config, pod *standIn) error {
	if err := sandbox.Check(); err != nil {
		if runtime.GOOS != "linux" {
			return absentError{err}
		}
		return err
	}
	s, err := sandbox.New(sandbox.Config{Network: netstack.Config{Dial: pod.router.Dial, Resolve: pod.router.Resolve, Conns: pod.conns, Warn: pod.warn}})
	if err != nil {
		return err
	}
	defer s.Close()
	return pod.fetch(ctx, proctree.Options{Sandbox: s.Dir()}, probeFetch, serviceURL)
}

func checkProxy(ctx context.Context, _ Config, pod *standIn) error {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer network.StartProxy(ln, pod.conns, pod.router.DialName)()
	return pod.fetch(ctx, proctree.Options{}, probeFetch, serviceURL, "http://"+ln.Addr().String())
}
