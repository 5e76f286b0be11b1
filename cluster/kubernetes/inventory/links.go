//go:build linux

package inventory

import (
	"cmp"
	"maps"
	"net/netip"
	"strconv"
	"strings"

	commandv1 "trivet/proto/trivet/command/v1"
)

// maxServiceVariablesBytes keeps the variables within a message. It suffices for about 3,000 Services.
const maxServiceVariablesBytes = 1 << 20

// ServiceVariables implements [catalog.Authority]. Like a pod's environment, the result
// describes no Service of another namespace but the API server's.
func (v *Inventory) ServiceVariables(w *commandv1.WorkloadRow, pod *commandv1.Pod) (variables map[string]string, complete bool) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	var services []*object
	api := v.graph.objects[apiService]
	if o := v.graph.findSpec(w, pod); o != nil && o.serviceLinks {
		services = sortByName(v.graph.services[o.namespace].UnsortedList())
		if namesake := v.graph.objects[id{apiService.kind, o.namespace, apiService.name}]; namesake.hasClusterIP() {
			api = namesake
		}
	}
	variables, size := api.linkVariables(), 0
	for _, service := range services {
		own := service.linkVariables()
		for name, value := range own {
			size += len(name) + len(value)
		}
		if size > maxServiceVariablesBytes {
			return variables, false
		}
		maps.Copy(variables, own)
	}
	return variables, true
}

func (o *object) hasClusterIP() bool { return o != nil && len(o.ips) > 0 }

// linkVariables returns the variables that the kubelet sets for the Service o, which may be nil.
func (o *object) linkVariables() map[string]string {
	env := map[string]string{}
	if !o.hasClusterIP() {
		return env
	}
	set := func(suffix, value string) {
		env[strings.ToUpper(strings.ReplaceAll(o.name+"_"+suffix, "-", "_"))] = value
	}
	ip := o.ips[0]
	set("SERVICE_HOST", ip.String())
	for i, p := range o.ports {
		port, protocol := strconv.Itoa(int(p.GetPort())), strings.ToLower(cmp.Or(p.GetProtocol(), "TCP"))
		url := protocol + "://" + netip.AddrPortFrom(ip, uint16(p.GetPort())).String()
		if i == 0 {
			set("SERVICE_PORT", port)
			set("PORT", url)
		}
		if p.GetName() != "" {
			set("SERVICE_PORT_"+p.GetName(), port)
		}
		link := "PORT_" + port + "_" + protocol
		set(link, url)
		set(link+"_PROTO", protocol)
		set(link+"_PORT", port)
		set(link+"_ADDR", ip.String())
	}
	return env
}
