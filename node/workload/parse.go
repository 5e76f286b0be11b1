//go:build linux

package workload

import (
	"cmp"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/uuid"
	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/http/httppath"
	"trivet/internal/lazyregexp"
)

// DefaultKind is the kind of a workload that does not specify one.
const DefaultKind = "Deployment"

// uidSpace is the UUID namespace for generated pod UIDs.
var uidSpace = uuid.MustParse("5b1f7b0c-6f6e-5a27-9c0e-3d3c0d5a4d11")

var (
	namePattern = lazyregexp.New(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`)
	// Pod names may contain dots, like host names.
	podNamePattern = lazyregexp.New(`^[a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?$`)
	kindPattern    = lazyregexp.New(`^[A-Za-z][A-Za-z0-9]{0,62}$`)
	// UIDs become part of session IDs and file names.
	uidPattern = lazyregexp.New(`^[A-Za-z0-9][-_.A-Za-z0-9]{0,127}$`)
)

// PodUID generates a UID for a pod that has none. It is deterministic, so the agent
// session survives a node restart.
func PodUID(node, namespace, name string) string {
	return uuid.NewSHA1(uidSpace, []byte(node+"/"+namespace+"/"+name)).String()
}

// IsName reports whether text is a valid namespace, workload, container or port
// name (an RFC 1123 label).
func IsName(text string) bool { return namePattern.MatchString(text) }

// IsPodName reports whether text is a valid pod name.
func IsPodName(text string) bool { return podNamePattern.MatchString(text) }

// IsKind reports whether text is a valid workload kind.
func IsKind(text string) bool { return kindPattern.MatchString(text) }

// A Document is the content of a workload file, before validation.
type Document struct {
	Workloads []fileWorkload `json:"workloads" doc:"Workloads that have pods on this node."`
}

type fileWorkload struct {
	Namespace   string    `json:"namespace" doc:"Namespace of the workload. Required."`
	Name        string    `json:"name" doc:"Workload name. Required."`
	Kind        string    `json:"kind" doc:"Workload kind, such as StatefulSet. Defaults to Deployment."`
	RoutedPorts []uint16  `json:"routedPorts" doc:"TCP ports whose requests pass through the node daemon even when nothing is intercepted. A new intercept's filter then applies immediately, even to connections that are already open."`
	Routes      []string  `json:"routes" doc:"Templates of the workload's HTTP routes, such as /users/{name}/posts or /files/{path...}. A request that matches one is recorded under it."`
	Pods        []filePod `json:"pods" doc:"Instances of the workload on this node. At least one is required."`
}

type filePod struct {
	Name        string          `json:"name" doc:"Pod name. Required."`
	UID         string          `json:"uid" doc:"Unique ID of the pod. By default, it is derived from the node name, the namespace and the pod name."`
	IP          string          `json:"ip" doc:"IP address of the pod. Required."`
	Netns       string          `json:"netns" doc:"Path of the pod's network namespace. Set at most one of netns, pid and hostNetwork."`
	PID         int             `json:"pid" doc:"ID of a process that runs in the pod's network namespace."`
	HostNetwork bool            `json:"hostNetwork" doc:"Whether the pod uses the node's network namespace."`
	Stopped     bool            `json:"stopped" doc:"Mark the pod as not ready because its program is not running. If a container has a pid, the node detects automatically when that process exits."`
	Containers  []fileContainer `json:"containers" doc:"Containers or processes of the pod. At least one is required."`
}

type fileContainer struct {
	Name    string            `json:"name" doc:"Container name. Required."`
	Env     map[string]string `json:"env" doc:"Environment variables that clients such as 'trivet run' receive for this container. They override the variables read from the container's process."`
	PID     int               `json:"pid" doc:"ID of the process from which the node reads the container's environment variables and volumes."`
	Ports   []filePort        `json:"ports" doc:"Ports on which the container listens."`
	Volumes []string          `json:"volumes" doc:"Absolute paths in the container that clients can copy. Requires the container's pid."`
}

type filePort struct {
	Name     string `json:"name" doc:"Name by which an intercept can select the port."`
	Port     int    `json:"port" doc:"Port number. Required."`
	Protocol string `json:"protocol" doc:"TCP (the default) or UDP."`
	Address  string `json:"address" doc:"IP address on which the program listens, or 0.0.0.0 for all addresses. Requires hostNetwork. Defaults to the pod's IP address."`
	Listen   string `json:"listen" doc:"Address (IP:port) on which the node's proxy backend accepts connections on behalf of the application. Must be set together with app."`
	App      string `json:"app" doc:"Address (IP:port) of the application, to which the node's proxy backend forwards connections. Must be set together with listen."`
}

// Parse parses the named node's workload file. file is used only in the error,
// which lists all problems.
func Parse(file, node string, data []byte) (*Set, error) {
	doc, err := config.Parse[Document](file, data)
	if err != nil {
		return nil, err
	}
	p := parser{node: node}
	set := p.parseSet(doc)
	if len(p.problems) > 0 {
		return nil, errs.Errorf(codes.InvalidArgument, "%s: %s", file, strings.Join(p.problems, "; ")).
			WithHint("every pod needs a name, an ip, a network location (netns, pid, " +
				"hostNetwork, or listen and app on its ports) and at least one container")
	}
	return set, nil
}

// parser validates a Document and converts it to a Set.
type parser struct {
	node     string
	problems []string
}

func (p *parser) errorf(path, format string, args ...any) {
	p.problems = append(p.problems, path+": "+fmt.Sprintf(format, args...))
}

// checkFormat records a problem unless value matches form, which want describes.
func (p *parser) checkFormat(path string, form *lazyregexp.Regexp, value, want string) {
	switch {
	case value == "":
		p.errorf(path, "missing")
	case !form.MatchString(value):
		p.errorf(path, "%q is not %s", value, want)
	}
}

func (p *parser) parseSet(doc *Document) *Set {
	var out []*Workload
	names := map[string]string{}
	uids := map[string]string{}
	for i, fw := range doc.Workloads {
		path := fmt.Sprintf("workloads[%d]", i)
		w := p.parseWorkload(path, fw)
		p.checkUnique(names, path, w.Namespace+"/"+w.Name, "workload")
		pods := map[string]string{}
		for j, pod := range w.Pods {
			podPath := fmt.Sprintf("%s.pods[%d]", path, j)
			p.checkUnique(pods, podPath+".name", pod.Name, "pod")
			p.checkUnique(uids, podPath+".uid", pod.UID, "uid")
		}
		out = append(out, w)
	}
	return NewSet(out)
}

// checkUnique records a problem if an earlier entry has the same value.
func (p *parser) checkUnique(seen map[string]string, path, value, noun string) {
	if first, ok := seen[value]; ok {
		p.errorf(path, "%s %q is already defined at %s", noun, value, first)
		return
	}
	seen[value] = path
}

func (p *parser) parseWorkload(path string, fw fileWorkload) *Workload {
	const wantLabel = "a valid name (lowercase letters, digits and dashes)"
	w := &Workload{Namespace: fw.Namespace, Name: fw.Name, Kind: cmp.Or(fw.Kind, DefaultKind)}
	p.checkFormat(path+".namespace", namePattern, fw.Namespace, wantLabel)
	p.checkFormat(path+".name", namePattern, fw.Name, wantLabel)
	p.checkFormat(path+".kind", kindPattern, w.Kind, "a valid kind, such as Deployment or StatefulSet")
	if slices.Contains(fw.RoutedPorts, 0) {
		p.errorf(path+".routedPorts", "0 is not a port")
	}
	routes, err := httppath.ParseTemplates(fw.Routes)
	if err != nil {
		p.errorf(path+".routes", "%v", err)
	}
	w.Routes = routes.String()
	if len(fw.Pods) == 0 {
		p.errorf(path+".pods", "at least one pod is needed")
	}
	for i, fp := range fw.Pods {
		pod := p.parsePod(fmt.Sprintf("%s.pods[%d]", path, i), w, fp)
		pod.RoutedPorts = fw.RoutedPorts
		w.Pods = append(w.Pods, pod)
	}
	return w
}

func (p *parser) parsePod(path string, w *Workload, fp filePod) *Pod {
	pod := &Pod{Namespace: w.Namespace, Workload: w.Name, Kind: w.Kind, Name: fp.Name, UID: fp.UID, Stopped: fp.Stopped}
	p.checkFormat(path+".name", podNamePattern, fp.Name, "a valid pod name (lowercase letters, digits, dashes and dots)")
	if pod.UID == "" {
		pod.UID = PodUID(p.node, w.Namespace, fp.Name)
	}
	p.checkFormat(path+".uid", uidPattern, pod.UID, "a valid UID (letters, digits, dashes, dots and underscores)")
	pod.IP = p.parseIP(path+".ip", fp.IP)
	pod.Net = p.parseNet(path, fp)
	if len(fp.Containers) == 0 {
		p.errorf(path+".containers", "at least one container is needed")
	}
	names := map[string]string{}
	ports := map[string]string{}
	for i, fc := range fp.Containers {
		at := fmt.Sprintf("%s.containers[%d]", path, i)
		c := p.parseContainer(at, fc, pod)
		p.checkUnique(names, at+".name", c.Name, "container")
		for j, port := range c.Ports {
			p.checkUnique(ports, fmt.Sprintf("%s.ports[%d].port", at, j),
				fmt.Sprintf("%d/%s", port.Number, port.Protocol), "port")
		}
		pod.Containers = append(pod.Containers, c)
	}
	return pod
}

func (p *parser) parseIP(path, text string) netip.Addr {
	if text == "" {
		p.errorf(path, "missing")
		return netip.Addr{}
	}
	ip, err := netip.ParseAddr(text)
	if err != nil || ip.Zone() != "" {
		p.errorf(path, "%q is not an IP address", text)
		return netip.Addr{}
	}
	return ip.Unmap()
}

func (p *parser) parseNet(path string, fp filePod) Net {
	var keys []string
	var n Net
	if fp.Netns != "" {
		keys = append(keys, "netns")
		n.Path = fp.Netns
		if !strings.HasPrefix(fp.Netns, "/") {
			p.errorf(path+".netns", "%q is not an absolute path such as /run/netns/NAME", fp.Netns)
		}
	}
	if fp.PID < 0 {
		p.errorf(path+".pid", "%d is not a process id", fp.PID)
	} else if fp.PID > 0 {
		keys = append(keys, "pid")
		n.Path = fmt.Sprintf("/proc/%d/ns/net", fp.PID)
	}
	if fp.HostNetwork {
		keys = append(keys, "hostNetwork")
		n = Net{Host: true}
	}
	if len(keys) > 1 {
		p.errorf(path, "%s are mutually exclusive", strings.Join(keys, " and "))
	}
	return n
}

func (p *parser) parseContainer(path string, fc fileContainer, pod *Pod) Container {
	c := NewContainer(fc.Name, nil, fc.Env, NewProcess(fc.PID))
	p.checkFormat(path+".name", namePattern, fc.Name, "a valid name (lowercase letters, digits and dashes)")
	if fc.PID < 0 {
		p.errorf(path+".pid", "%d is not a process id", fc.PID)
	}
	c.Mounts = fc.Volumes
	if len(fc.Volumes) > 0 && fc.PID == 0 {
		// Volumes are read through the root directory of a process.
		p.errorf(path+".volumes", "the container needs a pid")
	}
	for _, name := range fc.Volumes {
		if !filepath.IsAbs(name) || filepath.Clean(name) == "/" {
			p.errorf(path+".volumes", "%q is not an absolute path below /", name)
		}
	}
	for name := range fc.Env {
		if name == "" || strings.ContainsAny(name, "=\x00") {
			p.errorf(path+".env", "%q is not a valid variable name", name)
		}
	}
	for i, fp := range fc.Ports {
		c.Ports = append(c.Ports, p.parsePort(fmt.Sprintf("%s.ports[%d]", path, i), fp, pod))
	}
	return c
}

func (p *parser) parsePort(path string, fp filePort, pod *Pod) Port {
	port := Port{Name: fp.Name, Number: uint16(fp.Port), Protocol: cmp.Or(strings.ToUpper(fp.Protocol), TCP)}
	if fp.Name != "" {
		p.checkFormat(path+".name", namePattern, fp.Name, "a valid name (lowercase letters, digits and dashes)")
	}
	if fp.Port < 1 || fp.Port > 65535 {
		p.errorf(path+".port", "%d is not between 1 and 65535", fp.Port)
	}
	if port.Protocol != TCP && port.Protocol != UDP {
		p.errorf(path+".protocol", "%q is neither TCP nor UDP", fp.Protocol)
	}
	switch {
	case fp.Address != "" && !pod.Net.Host:
		p.errorf(path+".address", "the pod needs hostNetwork")
	case fp.Address != "":
		port.Host = p.parseIP(path+".address", fp.Address)
	case pod.Net.Host:
		port.Host = pod.IP
	}
	port.Listen = p.parseAddrPort(path+".listen", fp.Listen)
	port.App = p.parseAddrPort(path+".app", fp.App)
	switch {
	case (fp.Listen == "") != (fp.App == ""):
		p.errorf(path, "listen and app must be set together")
	case port.Listen.IsValid() && port.Listen == port.App:
		p.errorf(path, "listen and app are the same address; the proxy would connect to itself")
	case fp.Listen != "" && port.Protocol != TCP:
		p.errorf(path, "listen works for TCP only")
	case fp.Listen == "" && !pod.Net.Known() && port.Protocol == TCP:
		// Without a network namespace, only the proxy backend can serve the port.
		p.errorf(path, "the pod has no netns, pid or hostNetwork, so the port needs listen and app")
	}
	return port
}

// parseAddrPort parses an optional IP:port.
func (p *parser) parseAddrPort(path, text string) netip.AddrPort {
	if text == "" {
		return netip.AddrPort{}
	}
	a, err := netip.ParseAddrPort(text)
	if err != nil || a.Port() == 0 {
		p.errorf(path, "%q is not an address with a port, such as 127.0.0.1:8080", text)
		return netip.AddrPort{}
	}
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}
